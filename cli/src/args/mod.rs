//! Top-level command-line definition and usage error reporting. Each object type (noun) defines its
//! subcommands (verbs) in its own module.

mod aliases;
mod examples;
#[cfg(test)]
mod reference_tests;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::parser::ValueSource;
use clap::{
    ArgMatches, Command, CommandFactory as _, FromArgMatches as _, Parser, Subcommand, ValueEnum as _,
};

use crate::commands::{
    backup, class, completion, controller, disk, event, login, mirror, node, pool, rebalance, remote,
    replica, schedule, snapshot, support_bundle, target, tenant, token, top, volume,
};
use crate::error::{Exit, Failure};
use crate::global_options::Global;
use crate::output::Format;
use crate::output::selection::Selection;
use crate::{quickstart, setup, watch};

const AFTER_HELP: &str = "\
Exit status: 0 success, 1 failure, 2 usage, 3 not found, 4 conflict, 5 not authorised, 6 unreachable, 7 timed out.
Sizes: 10Gi, 500Mi (powers of 1024) or 10G, 1T (powers of 1000); a number without a unit is in bytes.";

/// Manage a Stor cluster.
#[derive(Debug, Parser)]
#[command(name = "storctl", version, after_help = AFTER_HELP, max_term_width = 110)]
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
    Status,
    /// Show live I/O by volume and node
    Top(top::TopArgs),
    /// Print a link that logs a browser in to the web console, once, with your token
    Console,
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
        "status" => watch::add_option(noun),
        "context" => noun.mut_subcommand("list", |list| Selection::add_options("context", list)),
        name => noun.mut_subcommands(|verb| match verb.get_name() {
            "list" => watch::add_option(Selection::add_options(name, verb)),
            "describe" | "jobs" => watch::add_option(verb),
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
        let selection = (verb == "list").then(|| Selection::from_matches(noun, leaf));
        let is_watched = matches!(leaf.try_get_one(watch::FLAG), Ok(Some(true)));
        Ok(Self {
            cli,
            selection: selection.unwrap_or_default(),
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
        Err(error) => usage(error, words),
    };
    let format = requested_format(std::env::args().skip(1));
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
        let value = match word.as_str() {
            "-o" | "--output" => words.next(),
            other => other
                .strip_prefix("--output=")
                .or_else(|| other.strip_prefix("-o"))
                .map(|value| value.trim_start_matches('=').to_owned()),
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

/// Produces the usage error again without reading environment variables. Clap treats values from the
/// environment as given, and would show those options in the usage line as if they were required.
fn usage(error: clap::Error, words: impl IntoIterator<Item = OsString>) -> clap::Error {
    if !error.use_stderr() {
        return error;
    }
    let without_env = ["url", "token_file", "ca_file"]
        .into_iter()
        .fold(command(), |command, id| {
            command.mut_arg(id, |arg| arg.env(clap::builder::Resettable::Reset))
        });
    let again = without_env.try_get_matches_from(words).err();
    again
        .filter(|again| again.kind() == error.kind())
        .unwrap_or(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_definition_is_valid() {
        command().debug_assert();
    }

    fn parsed(line: &str) -> Result<String, clap::Error> {
        let words: Vec<OsString> = format!("storctl {line}").split(' ').map(Into::into).collect();
        Ok(format!("{:?}", Invocation::parse(&words)?.cli.noun))
    }

    #[test]
    fn aliases_mean_the_same_command() {
        for (alias, command) in [
            ("volume ls", "volume list"),
            ("v l", "volume list"),
            ("volume get", "volume list"),
            ("get volumes", "volume list"),
            ("-o name get events", "event list"),
            ("ls classes", "class list"),
            ("get volume db1", "volume describe db1"),
            ("volume show db1", "volume describe db1"),
            ("volume info db1", "volume describe db1"),
            ("volume rm a b", "volume delete a b"),
            ("delete volume a", "volume delete a"),
            ("volume expand a 1Gi", "volume resize a 1Gi"),
            ("node evacuate s1", "node drain s1"),
            ("replica rm db1 --node s1", "replica remove db1 --node s1"),
        ] {
            assert_eq!(parsed(alias).unwrap(), parsed(command).unwrap(), "{alias}");
        }
        for line in ["volume rm", "get", "get status", "rm volume"] {
            assert!(parsed(line).is_err(), "{line}");
        }
    }

    #[test]
    fn options_that_would_be_ignored_are_rejected() {
        for line in [
            "backup list --passphrase-file p",
            "backup list --remote r --endpoint http://e",
            "backup list --remote r --from file:///b",
            "backup list --from file:///b --watch",
            "schedule create n --cron @daily --keep 7 --catalogue",
            "remote set r",
            "backup restore db1@a",
            "backup restore db1@a --into db1 --as db2",
            "backup restore db1@a --into db1 --replicas 3",
            "schedule set n",
            "volume list --no-backup-within 24",
            "mirror promote",
            "mirror promote db1 --tenant t",
            "mirror promote --all --group g",
            "remote set r --bandwidth-limit 50",
        ] {
            assert!(parsed(line).is_err(), "{line}");
        }
    }

    #[test]
    fn output_format_is_extracted_from_an_invalid_command_line() {
        let format = |line: &str| requested_format(line.split(' ').map(str::to_owned));
        for line in [
            "-o json x",
            "x -ojson",
            "--output json",
            "x --output=json",
            "-o=JSON",
            "-o table -o json",
        ] {
            assert_eq!(format(line), Format::Json, "{line}");
        }
        assert_eq!(format("volume list -o yaml"), Format::Yaml);
        for line in ["", "-o", "-o xml", "x -- -o json", "volume attach json"] {
            assert_eq!(format(line), Format::Table, "{line}");
        }
    }

    #[test]
    fn stable_command_lines_parse() {
        let mut program = command();
        for line in [
            "quickstart --dir d --nodes 3 --once",
            "quickstart --empty",
            "status -o json",
            "node create s1 172.20.0.21 --property zone=a --property rack=2",
            "node create k1 10.0.0.1 --diskless",
            "node list",
            "node describe s1",
            "node set s1 --property zone=b",
            "node delete s1",
            "node drain s1",
            "node undrain s1",
            "node lost s1",
            "node token s1",
            "volume resize db1 20Gi",
            "volume resize db1 --cancel",
            "volume set db1 --min-in-sync 1",
            "replica list",
            "rebalance --dry-run -o json",
            "rebalance --max-moves 2 --no-wait",
            "rebalance --cancel",
            "replica list db1 --node s1",
            "replica add db1 --node s3 --pool sp01",
            "replica remove db1 --node s1",
            "replica remove db1 --id 2 --force",
            "replica move db1 --from s1 --to s3 --pool sp02",
            "disk list --node s1",
            "pool create sp01 --node s1 --dir /p --tag nvme --tag gen4 --overprovision 5",
            "pool list",
            "pool describe sp01",
            "pool set sp01 --node s1 --tag sata",
            "pool delete sp01 --node s1 --yes",
            "pool replace sp01 --node s1",
            "pool replace sp01 --node s1 --device /dev/sdb --wipe --force --dry-run",
            "class create fast --replicas 3 --pool sp01 --tag nvme --transport fuse",
            "class list",
            "class describe fast",
            "class delete fast",
            "volume create db1 10Gi --class fast --replicas 2 --pool sp01 --tag nvme",
            "volume list",
            "volume describe db1",
            "volume attach db1 --node k1 --transport fuse --read-only",
            "volume detach db1",
            "volume detach db1 --node k1",
            "volume delete db1 --yes --no-wait --dry-run",
            "volume create db2 --from-snapshot db1@a --replicas 3 --tag sata --spread zone",
            "volume create db2 20Gi --from-volume db1",
            "volume delete db1 --snapshots --yes",
            "snapshot create db1@a db2@a --timeout 1m",
            "snapshot list --volume db1",
            "snapshot describe db1@a",
            "snapshot delete db1@a --yes",
            "snapshot rollback db1@a --yes",
            "snapshot rollback db1@a --undo",
            "remote create r s3://b/p --endpoint http://e --region r --credentials-file c --passphrase-file p",
            "remote create r file:///mnt/b",
            "backup create db1@a --remote r -o json",
            "backup list --remote r --volume db1 --tenant t",
            "backup list --from file:///mnt/b --passphrase-file p",
            "backup restore db1@a --remote r --as db2 --class fast",
            "backup export _catalogue@a f --from s3://b/p --endpoint http://e --ca-file c",
            "schedule create n --cron @daily --keep 7 --remote r -l a=b",
            "schedule create n --cron @daily --keep 7 --remote r --catalogue",
            "controller list",
            "controller add c4",
            "controller add c4 --dir /d --peer-listen 10.0.0.4:3369 --api-listen 10.0.0.4:3370",
            "controller remove c3",
            "controller token c4",
            "controller transfer-leader c2",
            "controller fsck",
            "controller rotate-authority",
            "controller rotate-authority --finish --force --yes",
            "token renew",
            "controller backup /tmp/f --local",
            "controller restore /tmp/f --name c1 --dir /d --force --yes",
            "volume adopt db1 --dry-run",
            "volume adopt db1 --id 0191d5b4-0000-7000-8000-000000000001 --force --yes",
            "event list --follow",
            "event list --limit 20 -f",
            "completion bash",
            "--url http://a:1 --url http://b:2 --token-file t --ca-file c -o yaml --no-color --timeout 5s node list",
        ] {
            let words = std::iter::once("storctl").chain(line.split(' '));
            if let Err(error) = program.try_get_matches_from_mut(words) {
                panic!("{line}: {error}");
            }
        }
    }
}
