//! Top-level command-line definition and usage error reporting. Each object type (noun) defines its
//! subcommands (verbs) in its own module.

mod aliases;
mod examples;
mod overview;
#[cfg(test)]
mod reference_tests;
mod suggestions;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{
    ArgMatches, Command, CommandFactory as _, FromArgMatches as _, Parser, Subcommand, ValueEnum as _,
};

use crate::commands::{
    backup, class, cluster, completion, controller, declarative, disk, event, login, mirror, node, pool,
    rebalance, remote, replica, schedule, snapshot, status, support_bundle, target, tenant, token, top,
    volume, wait, webhook,
};
use crate::error::{Exit, Failure};
use crate::global_options::Global;
use crate::output::selection::Selection;
use crate::output::{Format, missing};
use crate::{quickstart, setup, watch};

const MAX_HELP_WIDTH: usize = 110;

const AFTER_HELP: &str = "\
Exit status: 0 success, 1 failure, 2 usage, 3 not found, 4 conflict, 5 not authorised, 6 unreachable, 7 timed out.
Sizes: 10Gi, 500Mi (powers of 1024) or 10G, 1T (powers of 1000); a number without a unit is in bytes.";

/// Manage a Stor cluster.
#[derive(Debug, Parser)]
#[command(name = "storctl", version, after_help = AFTER_HELP, max_term_width = MAX_HELP_WIDTH)]
#[command(
    subcommand_required = true,
    arg_required_else_help = true,
    disable_help_subcommand = true,
    disable_help_flag = true
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) noun: Noun,
}

/// The top-level commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Noun {
    /// Start a test cluster on this machine: 3 controllers, 3 storage nodes, 1 client node
    Quickstart(quickstart::QuickstartArgs),
    /// Create a cluster on this machine, and print the command that adds other machines; can be repeated
    Init(setup::MachineArgs),
    /// Add this machine to a cluster: configure and start its daemons; can be repeated
    Join(setup::JoinArgs),
    /// Log in with a token or your account, and save the connection as the current context
    Login(login::LoginArgs),
    /// Delete the current context and its saved token, and end its session
    Logout,
    /// Manage saved connections to clusters
    Context {
        #[command(subcommand)]
        verb: login::ContextVerb,
    },
    #[command(flatten)]
    Cluster(Box<ClusterNoun>),
    /// Collect cluster state and this machine's logs into an archive, without secrets
    SupportBundle(support_bundle::SupportBundleArgs),
    /// Show the versions of storctl and the cluster
    Version,
    /// Write the man pages to a directory
    Man {
        /// Directory for the pages; it is created if necessary
        #[arg(value_hint = clap::ValueHint::DirPath)]
        directory: PathBuf,
    },
    /// Print a shell completion script
    Completion {
        /// Shell to generate the script for
        #[arg(value_enum)]
        shell: completion::Shell,
    },
}

/// The commands that need a connection to a cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterNoun {
    /// Show a cluster summary: health, nodes, pools, volumes and running operations
    Status {
        /// Print one line for Nagios, and exit with 0 (ok), 1 (warning), 2 (critical) or 3 (unknown)
        #[arg(long)]
        check: bool,
    },
    /// Wait until objects meet a condition or are deleted, at most for --timeout
    Wait(wait::WaitArgs),
    /// Print the cluster's configuration as YAML, without secrets
    Dump,
    /// Compare configuration files with the cluster; exit with 1 if they differ
    Diff(declarative::Files),
    /// Create and change objects to match configuration files
    Apply(declarative::ApplyArgs),
    /// Show live I/O by volume and node
    Top(top::TopArgs),
    /// Print a link that logs a browser in to the web console, once, with your token
    Console,
    /// Name the cluster
    Cluster {
        #[command(subcommand)]
        verb: cluster::ClusterVerb,
    },
    /// Manage nodes
    Node {
        #[command(subcommand)]
        verb: node::NodeVerb,
    },
    /// List the block devices of nodes
    Disk {
        #[command(subcommand)]
        verb: disk::DiskVerb,
    },
    /// Manage storage pools, which hold the replicas of volumes
    Pool {
        #[command(subcommand)]
        verb: pool::PoolVerb,
    },
    /// Manage classes (templates for volumes)
    Class {
        #[command(subcommand)]
        verb: class::ClassVerb,
    },
    /// Manage volumes (replicated block devices)
    Volume {
        #[command(subcommand)]
        verb: volume::VolumeVerb,
    },
    /// List, add, remove and move the replicas of volumes
    Replica {
        #[command(subcommand)]
        verb: replica::ReplicaVerb,
    },
    /// List, upgrade and roll back the engines of attached volumes
    Engine {
        #[command(subcommand)]
        verb: crate::commands::engine::EngineVerb,
    },
    /// Balance pool usage by moving replicas, for example after adding a node
    Rebalance(rebalance::RebalanceArgs),
    /// Manage volume snapshots
    Snapshot {
        #[command(subcommand)]
        verb: snapshot::SnapshotVerb,
    },
    /// Manage remotes (buckets and directories that hold backups)
    Remote {
        #[command(subcommand)]
        verb: remote::RemoteVerb,
    },
    /// Back up volumes to remotes, and restore them
    Backup {
        #[command(subcommand)]
        verb: backup::BackupVerb,
    },
    /// Manage snapshot and backup schedules
    Schedule {
        #[command(subcommand)]
        verb: schedule::ScheduleVerb,
    },
    /// Keep standby copies of another cluster's volumes, and switch between the clusters
    Mirror {
        #[command(subcommand)]
        verb: mirror::MirrorVerb,
    },
    /// Export volumes over iSCSI or NVMe/TCP
    Target {
        #[command(subcommand)]
        verb: target::TargetVerb,
    },
    /// Manage controllers, catalogue backups and the cluster CA
    Controller {
        #[command(subcommand)]
        verb: controller::ControllerVerb,
    },
    /// Manage tenants (client clusters or teams with their own volumes)
    Tenant {
        #[command(subcommand)]
        verb: tenant::TenantVerb,
    },
    /// Manage API tokens
    Token {
        #[command(subcommand)]
        verb: token::TokenVerb,
    },
    /// Manage the OpenID provider through which users log in
    Oidc {
        #[command(subcommand)]
        verb: login::oidc::OidcVerb,
    },
    /// Manage the logins of users and of the web console
    Session {
        #[command(subcommand)]
        verb: login::session::SessionVerb,
    },
    /// Manage webhooks, which report changes of the cluster's health
    Webhook {
        #[command(subcommand)]
        verb: webhook::WebhookVerb,
    },
    /// Show the audit log
    Audit {
        #[command(subcommand)]
        verb: token::AuditVerb,
    },
    /// Show cluster events
    Event {
        #[command(subcommand)]
        verb: event::EventVerb,
    },
}

/// The command definition with aliases and the options that all commands of one kind share.
fn with_shared_options() -> Command {
    aliases::add(Cli::command()).mut_subcommands(|noun| match noun.get_name().to_owned().as_str() {
        "status" => watch::add_option(noun).mut_arg("check", |check| check.conflicts_with(watch::FLAG)),
        "context" => noun
            .mut_subcommand("list", |list| Selection::add_options("context", list))
            .mut_subcommand("delete", missing::add_option),
        name => noun.mut_subcommands(|verb| match verb.get_name() {
            "list" => watch::add_option(Selection::add_options(name, verb)),
            "jobs" => watch::add_option(Selection::add_options("job", verb)),
            "describe" => watch::add_option(verb),
            "delete" | "remove" => missing::add_option(verb),
            _ => verb,
        }),
    })
}

/// The complete command definition.
pub(crate) fn command() -> Command {
    examples::add(with_shared_options(), "")
}

/// The command definition with the examples where a man page shows them.
pub(crate) fn for_man_pages() -> Command {
    examples::add_to_man_page(with_shared_options(), "")
}

/// A parsed command line.
#[derive(Debug)]
pub(crate) struct Invocation {
    pub(crate) cli: Cli,
    pub(crate) selection: Selection,
    /// With `--ignore-not-found`: the kind of object that the command deletes.
    pub(crate) may_be_missing: Option<String>,
    /// With `--watch`: the arguments, from which the command is built again for each refresh.
    pub(crate) watched: Option<ArgMatches>,
}

impl Invocation {
    fn parse(words: &[OsString]) -> Result<Self, clap::Error> {
        let mut program = command();
        let matches = program.try_get_matches_from_mut(words).or_else(|error| {
            let rewrites = aliases::rewrites(&program, words).into_iter();
            let mut results: Vec<_> = rewrites
                .map(|words| command().try_get_matches_from(words))
                .collect();
            // If none parses, the first has the most helpful error.
            results.sort_by_key(Result::is_err);
            results.into_iter().next().unwrap_or(Err(error))
        })?;
        let mut cli = Cli::from_arg_matches(&matches)?;
        let connection = &mut cli.global.connection;
        if connection.context.is_some() {
            // The variables describe another cluster than the one that was asked for.
            let is_variable = |id| matches.value_source(id) == Some(ValueSource::EnvVariable);
            connection.url.retain(|_| !is_variable("url"));
            connection.token_file.take_if(|_| is_variable("token_file"));
            connection.ca_file.take_if(|_| is_variable("ca_file"));
        }
        let (noun, noun_matches) = matches.subcommand().unwrap_or(("", &matches));
        let (verb, leaf) = noun_matches.subcommand().unwrap_or(("", noun_matches));
        let selection = match verb {
            "list" => Selection::from_matches(noun, leaf),
            "jobs" => Selection::from_matches("job", leaf),
            _ => Selection::default(),
        };
        let is_set = |flag| matches!(leaf.try_get_one(flag), Ok(Some(true)));
        let is_watched = is_set(watch::FLAG);
        Ok(Self {
            cli,
            selection,
            may_be_missing: is_set(missing::FLAG).then(|| noun.to_owned()),
            watched: is_watched.then_some(matches),
        })
    }
}

/// Parses the command line. On a usage error or a request for help, prints clap's message and returns the
/// exit status.
pub(crate) fn parse() -> Result<Invocation, ExitCode> {
    let words: Vec<OsString> = std::env::args_os().collect();
    let error = match Invocation::parse(&words) {
        Ok(invocation) => return Ok(invocation),
        Err(error) if error.use_stderr() && status::check::is_requested(&words) => {
            return Err(status::check::unknown(&usage_failure(&error)));
        }
        Err(error) => suggestions::add(usage(error, &words), &words),
    };
    let format = requested_format(
        std::env::args_os()
            .skip(1)
            .map(|word| word.to_string_lossy().into_owned()),
    );
    if error.use_stderr() && matches!(format, Format::Json | Format::Yaml) {
        return Err(usage_failure(&error).report(format));
    }
    if error.print().is_err() {
        // The output stream is closed. The exit status still reports the result.
    }
    Err(u8::try_from(error.exit_code()).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// Extracts the output format from a command line that could not be parsed.
fn requested_format(words: impl IntoIterator<Item = String>) -> Format {
    let mut words = words.into_iter().take_while(|word| word != "--");
    let mut found = Format::Table;
    while let Some(word) = words.next() {
        // `-o` may follow short flags that have no value, as in `-yo json`.
        let short = word
            .strip_prefix('-')
            .map(|flags| flags.trim_start_matches(['y', 'w']));
        let attached = word.strip_prefix("--output").or_else(|| short?.strip_prefix('o'));
        let value = match attached {
            Some("") => words.next(),
            other => other.map(|value| value.trim_start_matches('=').to_owned()),
        };
        if let Some(Ok(format)) = value.map(|value| Format::from_str(&value, true)) {
            found = format;
        }
    }
    found
}

/// Prefix of the last line of clap's error text.
const HELP_HINT_PREFIX: &str = "For more information, ";

/// Converts a clap error to a [`Failure`]. The first line becomes the title, the usage text the detail.
fn usage_failure(error: &clap::Error) -> Failure {
    let text = error.to_string();
    let text = text.trim().trim_start_matches("error: ");
    let (title, rest) = text.split_once('\n').unwrap_or((text, ""));
    let rest = rest.trim();
    // The last line, if it is clap's hint, becomes the help line.
    match rest.rsplit_once('\n') {
        Some((why, help)) if help.starts_with(HELP_HINT_PREFIX) => Failure::new(Exit::Usage, title)
            .detail(why.trim())
            .help(help.trim_start_matches(HELP_HINT_PREFIX).trim_end_matches('.')),
        _ if rest.starts_with(HELP_HINT_PREFIX) => Failure::new(Exit::Usage, title)
            .help(rest.trim_start_matches(HELP_HINT_PREFIX).trim_end_matches('.')),
        _ => Failure::new(Exit::Usage, title).detail(rest),
    }
}

/// Produces a help page again with the commands in groups, and a usage error without reading environment variables.
/// Clap treats values from the environment as given, and would show those options in the usage line as if they were
/// required.
fn usage(error: clap::Error, words: &[OsString]) -> clap::Error {
    let is_help = matches!(
        error.kind(),
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    );
    let mut program = command();
    if is_help {
        program = overview::grouped(program);
    }
    if error.use_stderr() {
        program = ["url", "token_file", "ca_file"]
            .into_iter()
            .fold(program, |command, id| {
                command.mut_arg(id, |arg| arg.env(clap::builder::Resettable::Reset))
            });
    }
    let again = program.try_get_matches_from(words).err();
    again
        .filter(|again| again.kind() == error.kind())
        .unwrap_or(error)
}
