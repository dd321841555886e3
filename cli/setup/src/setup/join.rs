//! `storctl join`: adds this machine to a cluster, with the line that `storctl init` printed.

use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use stor_api::client::Error;
use stor_api::objects::{Controller, DEFAULT_CONTROLLERS, Identity, TokenRole};

use super::host::{CONTROLLER_DIR, Host, POOL_DIR};
use super::machine::{Machine, MachineArgs, Role};
use super::state::State;
use super::units::Runtime;
use super::{controller, controller_queue, node, retry};
use crate::connection::{Connection, parse_token, read_token};
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::global_options::Global;
use crate::output::Output;

/// Time limit for the first request. After it, a controller of this machine is started without an answer.
const FIRST_CALL_TIMEOUT: Duration = Duration::from_secs(5);

const NEW_LINE_HELP: &str = "run `storctl init` on a controller; it prints the command and a new token";

/// Arguments of `storctl join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// API addresses of one or more controllers, separated by commas
    #[arg(value_name = "URL", required = true, value_delimiter = ',')]
    controllers: Vec<String>,
    /// The token that `storctl init` has printed. Other users of the machine can read arguments, so prefer
    /// standard input, --token-file or STOR_TOKEN [default: ask for it]
    #[arg(long)]
    token: Option<String>,
    /// Role of this machine; a controller is also a storage node, and a client is diskless [default:
    /// controller until the cluster has three, then storage]
    #[arg(long, value_enum)]
    role: Option<Role>,
    #[command(flatten)]
    machine: MachineArgs,
}

/// Runs `storctl join`.
pub async fn join(global: &Global, out: Output, args: &JoinArgs) -> Result<(), Failure> {
    let connection = connection(global, args)?;
    let cluster_cas = Vec::from_iter(connection.token.map(|token| token.pin));
    let context = &Context::connect(global, out, connection)?;
    let host = &Host::open(global)?;
    State::load(host)?.require_cluster(&cluster_cas)?;
    let members = contact(host, context, args).await?;
    let state = &State::load(host)?;

    let mut peers = controller::peer_addresses(&members);
    let peer_ip = peers.iter().find_map(|peer| peer.parse::<SocketAddr>().ok());
    let role = choose_role(state, args.role, members.len())?;
    let mut machine =
        Machine::resolve(host, state, &args.machine, role, peer_ip.map(|peer| peer.ip())).await?;
    node::check(host, state, &machine)?;
    if !state.satellite_has_joined() {
        let config = &state.satellite_config;
        let is_known = config.controllers().iter().any(|one| peers.contains(one));
        config.require("controller", is_known, &peers.join(" or "))?;
    }
    let registration = node::look_up(host, context, state, &machine).await?;
    if role == Role::Controller {
        controller::check(host, state, &machine)?;
        controller::check_membership(state, &machine, &members)?;
    }
    let units = machine.runtime.check(host).await?;

    // The name is reserved first, so that a machine that loses it to another one has no files with it.
    node::register(host, context, &machine, registration).await?;
    if role == Role::Controller && state.controller.is_none() && !host.dry_run {
        let limit = args.role.map_or(DEFAULT_CONTROLLERS, |_| usize::MAX);
        if !controller_queue::wait_for_turn(context, &machine.name, limit).await? {
            machine.role = Role::Storage;
        }
        peers = controller::peer_addresses(
            &retry::call(context, async || context.client.controllers().await).await?,
        );
    }
    machine.runtime.install(host, &units).await?;
    if machine.role == Role::Controller {
        set_up_controller(host, context, state, &machine, peers).await?;
    } else {
        node::configure(host, state, &machine, &peers)?;
    }
    if !host.dry_run {
        controller_queue::leave(context, &machine.name).await?;
    }
    node::start(host, context, state, &machine, registration).await?;
    if host.dry_run {
        return context.out.plan(&host.plan());
    }
    let count = retry::call(context, async || context.client.controllers().await)
        .await?
        .len();
    context.out.object(&machine, |machine| render(machine, count))
}

fn connection(global: &Global, args: &JoinArgs) -> Result<Connection, Failure> {
    let mut connection = Connection::from_args(&global.connection)?;
    connection.cluster.url.clone_from(&args.controllers);
    if let Some(token) = &args.token {
        connection.cluster.token_file = None;
        connection.token =
            Some(parse_token(token, "--token").map_err(|failure| failure.help(NEW_LINE_HELP))?);
    }
    connection.load_token_file()?;
    if connection.token.is_none() {
        connection.token = Some(read_token().map_err(|failure| failure.help(NEW_LINE_HELP))?);
    }
    Ok(connection)
}

/// Verifies the token and returns the cluster's controllers.
async fn contact(host: &Host, context: &Context, args: &JoinArgs) -> Result<Vec<Controller>, Failure> {
    let state = State::load(host)?;
    let first_client = context
        .client
        .with_timeout(FIRST_CALL_TIMEOUT.min(context.timeout));
    match first_client.controllers().await {
        Err(error @ Error::Unreachable { .. }) => {
            let failure = Failure::from(error);
            return Err(failure.help(format!(
                "check the URL, and that its TCP port is open to this machine (`storctl node check --local` on \
                 the controller tests firewalld); if that controller is gone or \
                 the token is from another cluster, {NEW_LINE_HELP}"
            )));
        }
        // A setup that was interrupted after the second controller became a voter leaves no quorum.
        Err(Error::TimedOut { .. })
            if !state.controller_cas.is_empty() && state.controller_config.exists() =>
        {
            if host.dry_run {
                return Err(Failure::new(Exit::Unreachable, "cannot make a plan: the controllers do not answer")
                    .help("they may need this machine's controller for a quorum; repeat the command without --dry-run"));
            }
            let runtime = Runtime::resolve(host, &state, args.machine.runtime)?;
            if !state.controller_is_complete() && host.step("resume the join of this machine's controller") {
                let seeds = state.satellite_config.controllers();
                controller::resume_join(host, context, &state, &seeds).await?;
            }
            controller::start(host, runtime).await?;
        }
        _ => {}
    }
    let identity = retry::call(context, async || context.client.identity().await).await;
    let Identity { role, .. } = identity.map_err(|failure| match failure.exit {
        Exit::Unauthorized => failure.help(NEW_LINE_HELP),
        _ => failure,
    })?;
    if !matches!(role, TokenRole::Join | TokenRole::Admin) {
        let title = format!("a token with the role {} cannot add machines", role.word());
        return Err(Failure::new(Exit::Unauthorized, title).help(NEW_LINE_HELP));
    }
    let members = retry::call(context, async || context.client.controllers().await).await?;
    // The controllers would refuse this later, when the machine has been changed.
    let is_new_controller = args.role == Some(Role::Controller) && state.controller.is_none();
    if role == TokenRole::Join && is_new_controller && members.len() >= DEFAULT_CONTROLLERS {
        let title = format!("this token cannot add a controller to a cluster that has {DEFAULT_CONTROLLERS}");
        return Err(Failure::new(Exit::Unauthorized, title)
            .detail("A controller gets the key of the cluster's CA.")
            .help("use an administrator's token: `storctl token create NAME --role admin --days 1`"));
    }
    Ok(members)
}

/// The requested role, or else the role from an earlier setup, or else the default.
fn choose_role(state: &State, requested: Option<Role>, controllers: usize) -> Result<Role, Failure> {
    let config = &state.satellite_config;
    Ok(match (requested, &state.controller) {
        (Some(Role::Storage | Role::Client), Some(stored)) => {
            let name = &stored.name;
            return Err(Failure::new(
                Exit::Conflict,
                format!("this machine already has the controller {name}"),
            )
            .help(format!(
                "omit --role; or run `storctl controller remove {name}` and `systemctl disable --now \
                     stor-controller stor-backup.timer`, and delete {CONTROLLER_DIR}"
            )));
        }
        (Some(role), _) => role,
        (None, None) if config.exists() && config.text("data_listen").is_none() => Role::Client,
        (None, None) if state.satellite_has_joined() || controllers >= DEFAULT_CONTROLLERS => Role::Storage,
        (None, _) => Role::Controller,
    })
}

/// Configures both daemons, and adds and starts the controller.
async fn set_up_controller(
    host: &Host,
    context: &Context,
    state: &State,
    machine: &Machine,
    mut peers: Vec<String>,
) -> Result<(), Failure> {
    let own = machine.socket(host.peer_port).to_string();
    peers.retain(|peer| *peer != own);
    // An interrupted join finds its seeds in the satellite's file, so that file is written first.
    node::configure(host, state, machine, &[peers.as_slice(), &[own]].concat())?;
    controller::configure(host, state, machine).await?;
    if !state.controller_is_complete() {
        controller::join(host, context, state, machine, &peers).await?;
    }
    controller::start(host, machine.runtime).await?;
    if !host.dry_run {
        controller::wait_until_online(context, &machine.controller_name).await?;
    }
    Ok(())
}

fn render(machine: &Machine, controllers: usize) -> String {
    let Machine {
        name, address, role, ..
    } = machine;
    let next = match role {
        Role::Client => {
            format!("Attach a volume from a controller:\n\n  storctl volume attach VOLUME --node {name}")
        }
        Role::Controller | Role::Storage => format!(
            "When all machines have joined, create or extend a pool from a controller:\n\n  \
             storctl pool create main --all-nodes --dir {POOL_DIR}"
        ),
    };
    let warning = if controllers == 2 {
        "The cluster has two controllers and needs both. Join a third machine, so that one may fail.\n"
    } else {
        ""
    };
    format!(
        "{name} ({address}) is a {}.\n{warning}\n{next}\n",
        role.description()
    )
}
