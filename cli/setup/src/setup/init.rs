//! `storctl init`: creates a cluster on this machine, and prints the line with which other machines join it.

use std::os::unix::net::UnixStream;

use serde::Serialize;
use stor_api::LOCAL_SOCKET;
use stor_api::calls;
use stor_api::objects::{Controller, NewToken, TokenRole, TokenSpec};

use super::host::{CONTROLLER_DIR, Host, POOL_DIR, SATELLITE_DIR};
use super::machine::{Machine, MachineArgs, Role};
use super::node::Registration;
use super::state::{State, other_cluster};
use super::units::Runtime;
use super::{controller, node, retry};
use crate::connection::Connection;
use crate::connection::saved::Cluster;
use crate::context::Context;
use crate::duration::short_time;
use crate::error::Failure;
use crate::global_options::Global;
use crate::output::Output;

/// Begins the name of the API token for a join line.
const TOKEN_PREFIX: &str = "storctl-join-";

#[derive(Debug, Serialize)]
struct Initialized<'a> {
    #[serde(flatten)]
    machine: &'a Machine,
    join_command: String,
    token: &'a str,
    token_name: &'a str,
    expires_at: &'a str,
}

/// Runs `storctl init`.
pub async fn init(global: &Global, out: Output, args: &MachineArgs) -> Result<(), Failure> {
    let host = &Host::open(global)?;
    let state = &State::load(host)?;
    check_cluster(state)?;
    let machine = &Machine::resolve(host, state, args, Role::Controller, None).await?;
    controller::check(host, state, machine)?;
    node::check(host, state, machine)?;
    let mut peers = vec![machine.socket(host.peer_port).to_string()];
    if !state.controller_is_complete() {
        let config = &state.satellite_config;
        let is_first = config.controllers().first() == peers.first();
        config.require("controller", is_first, "a list that begins with this machine")?;
    }
    let units = machine.runtime.check(host).await?;

    // The saved context and the variables may select another cluster.
    let socket = host.path(CONTROLLER_DIR).join(LOCAL_SOCKET);
    let cluster = Cluster {
        url: vec![format!("unix:{}", socket.display())],
        ..Cluster::default()
    };
    let context = &Context::connect(global, out, Connection { cluster, token: None })?;

    machine.runtime.install(host, &units).await?;
    controller::configure(host, state, machine).await?;
    if !state.controller_is_complete() {
        controller::create_cluster(host, context, state).await?;
    }
    controller::start(host, machine.runtime).await?;
    let mut controllers = Vec::new();
    let registration = if !host.dry_run || UnixStream::connect(&socket).is_ok() {
        controllers = controller::wait_until_online(context, &machine.controller_name).await?;
        peers = controller::peer_addresses(&controllers);
        node::look_up(host, context, state, machine).await?
    } else if state.satellite_has_joined() {
        Registration::Joined
    } else {
        Registration::Absent
    };
    node::register(host, context, machine, registration).await?;
    node::configure(host, state, machine, &peers)?;
    node::start(host, context, state, machine, registration).await?;
    if !host.step("create a token with which other machines can join, valid for 24 hours") {
        return context.out.plan(&host.plan());
    }
    let token = create_token(context).await?;
    let result = Initialized {
        machine,
        join_command: join_command(&controllers, machine.runtime),
        token: &token.token,
        token_name: &token.name,
        expires_at: token.expires_at.as_deref().unwrap_or_default(),
    };
    context.out.object(&result, render)
}

/// Fails if a new cluster would inherit the state of another one.
fn check_cluster(state: &State) -> Result<(), Failure> {
    if state.controller_is_complete() {
        return state.require_cluster(&state.controller_cas);
    }
    if state.controller_began_join {
        return Err(other_cluster(
            "Its controller has begun to join one. To continue, repeat that command.",
        ));
    }
    if state.satellite_has_joined() || state.satellite_was_used {
        return Err(other_cluster(&format!(
            "{SATELLITE_DIR} holds the state of a node. For a new join line, run `storctl init` on a \
             controller of that cluster."
        )));
    }
    Ok(())
}

/// Creates the token of a join line, and deletes those of expired lines.
async fn create_token(context: &Context) -> Result<NewToken, Failure> {
    let client = &context.client;
    let now = jiff::Timestamp::now();
    for token in retry::call(context, async || client.tokens().await).await? {
        let expiry = token
            .expires_at
            .and_then(|time| time.parse::<jiff::Timestamp>().ok());
        if token.name.starts_with(TOKEN_PREFIX) && expiry.is_some_and(|expiry| expiry < now) {
            client.send(calls::delete_token(&token.name)).await?;
        }
    }
    let spec = TokenSpec {
        name: format!("{TOKEN_PREFIX}{:08x}", uuid::Uuid::new_v4().as_fields().0),
        role: TokenRole::Join,
        days: Some(1),
        tenant: None,
        nonce: stor_pki::nonce().ok(),
        networks: Vec::new(),
    };
    retry::call(context, async || client.create_token(&spec).await).await
}

fn join_command(controllers: &[Controller], runtime: Runtime) -> String {
    let online = controllers.iter().filter(|one| one.online);
    let urls: Vec<String> = online
        .map(|one| format!("https://{}", stor_pki::host_and_port(&one.api_address)))
        .collect();
    let urls = urls.join(",");
    // A shell would expand the brackets around an IPv6 address.
    let quote = if urls.contains('[') { "'" } else { "" };
    let option = match runtime {
        Runtime::Systemd => String::new(),
        Runtime::Docker | Runtime::Podman => format!(" --runtime {runtime}"),
    };
    format!("storctl join {quote}{urls}{quote}{option}")
}

fn render(result: &Initialized<'_>) -> String {
    let Machine {
        name, address, role, ..
    } = result.machine;
    format!(
        "{name} ({address}) is a {}.\n\n\
         To add a machine, run this on it as root:\n\n  {}\n\n\
         It asks for this token:\n\n  {}\n\n\
         Keep the token secret. Until {}, it adds any machine, and one of the first three as a controller.\n\
         Revoke it earlier with `storctl token delete {}`. Repeat `storctl init` for a new one.\n\n\
         When all machines have joined, create a pool here, in a directory or on a disk (--device /dev/sdb):\n\n  \
         storctl pool create main --all-nodes --dir {POOL_DIR}\n",
        role.description(),
        result.join_command,
        result.token,
        short_time(result.expires_at),
        result.token_name,
    )
}
