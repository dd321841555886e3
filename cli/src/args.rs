//! The top of the grammar: the list of nouns, and how usage errors are reported. The verbs of a noun are in the
//! noun's file.

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand, ValueEnum as _};

use crate::commands::{
    class, completion, controller, disk, event, node, pool, rebalance, replica, snapshot, tenant, token,
    volume,
};
use crate::error::{Exit, Failure};
use crate::global_options::Global;
use crate::output::Format;
use crate::quickstart;

const AFTER_HELP: &str = "\
Exit status: 0 done, 1 failed, 2 usage, 3 not found, 4 conflict, 5 not authorised, 6 unreachable, 7 timed out.
Sizes: 10Gi, 500Mi, 1T; bare numbers are bytes.

A cluster to try it on:  storctl quickstart";

/// Control a Stor cluster.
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

/// What a command is about.
#[derive(Debug, Subcommand)]
pub(crate) enum Noun {
    /// Start a whole cluster on this machine: 3 controllers, 3 storage nodes, 1 client node
    Quickstart(quickstart::QuickstartArgs),
    /// The cluster on one screen: health with reasons, nodes, pools, volumes, running work
    Status,
    /// Machines of the cluster
    Node {
        #[command(subcommand)]
        verb: node::NodeVerb,
    },
    /// Block devices of the nodes
    Disk {
        #[command(subcommand)]
        verb: disk::DiskVerb,
    },
    /// Space on nodes, from which volumes are carved
    Pool {
        #[command(subcommand)]
        verb: pool::PoolVerb,
    },
    /// Templates for volumes
    Class {
        #[command(subcommand)]
        verb: class::ClassVerb,
    },
    /// Replicated block devices
    Volume {
        #[command(subcommand)]
        verb: volume::VolumeVerb,
    },
    /// Copies of a volume: add, take away, move to another node or pool
    Replica {
        #[command(subcommand)]
        verb: replica::ReplicaVerb,
    },
    /// Even out the pools by moving replicas, for example after a node was added
    Rebalance(rebalance::RebalanceArgs),
    /// What volumes held at one moment
    Snapshot {
        #[command(subcommand)]
        verb: snapshot::SnapshotVerb,
    },
    /// The controllers themselves
    Controller {
        #[command(subcommand)]
        verb: controller::ControllerVerb,
    },
    /// Client clusters and teams with volumes of their own
    Tenant {
        #[command(subcommand)]
        verb: tenant::TenantVerb,
    },
    /// Who may use the API
    Token {
        #[command(subcommand)]
        verb: token::TokenVerb,
    },
    /// Who changed what
    Audit {
        #[command(subcommand)]
        verb: token::AuditVerb,
    },
    /// What happened
    Event {
        #[command(subcommand)]
        verb: event::EventVerb,
    },
    /// Print the completion script of a shell
    Completion {
        /// The shell
        #[arg(value_enum)]
        shell: completion::Shell,
    },
}

/// Parses the command line; otherwise says what clap says, and with what status the process ends.
pub(crate) fn parse() -> Result<Cli, ExitCode> {
    let error = match Cli::try_parse() {
        Ok(cli) => return Ok(cli),
        Err(error) => usage(error, std::env::args_os()),
    };
    let format = wanted_format(std::env::args().skip(1));
    if error.use_stderr() && format != Format::Table {
        return Err(refusal(&error).report(format));
    }
    if error.print().is_err() {
        // Nobody reads it; the exit status still tells.
    }
    Err(u8::try_from(error.exit_code()).map_or(ExitCode::FAILURE, ExitCode::from))
}

/// The output format of a command line that is not understood as a whole.
fn wanted_format(words: impl IntoIterator<Item = String>) -> Format {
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

/// How clap's last line begins.
const MORE: &str = "For more information, ";

/// clap's text as a failure: the first line says what, the usage below what to do.
fn refusal(error: &clap::Error) -> Failure {
    let text = error.to_string();
    let text = text.trim().trim_start_matches("error: ");
    let (what, rest) = text.split_once('\n').unwrap_or((text, ""));
    let rest = rest.trim();
    // Its last line is what to do.
    match rest.rsplit_once('\n') {
        Some((why, help)) if help.starts_with(MORE) => Failure::new(Exit::Usage, what)
            .why(why.trim())
            .help(help.trim_start_matches(MORE).trim_end_matches('.')),
        _ if rest.starts_with(MORE) => {
            Failure::new(Exit::Usage, what).help(rest.trim_start_matches(MORE).trim_end_matches('.'))
        }
        _ => Failure::new(Exit::Usage, what).why(rest),
    }
}

/// The same refusal by a grammar that knows no environment: clap takes what comes from there for given, and
/// would show it in the usage line as if it were required.
fn usage(error: clap::Error, words: impl IntoIterator<Item = std::ffi::OsString>) -> clap::Error {
    if !error.use_stderr() {
        return error;
    }
    let plain = ["url", "token_file", "ca_file"]
        .into_iter()
        .fold(Cli::command(), |command, id| {
            command.mut_arg(id, |arg| arg.env(clap::builder::Resettable::Reset))
        });
    plain.try_get_matches_from(words).err().unwrap_or(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grammar_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_format_of_a_line_that_is_wrong() {
        let format = |line: &str| wanted_format(line.split(' ').map(str::to_owned));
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
    fn every_pinned_line_parses() {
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
            if let Err(error) = Cli::try_parse_from(words) {
                panic!("{line}: {error}");
            }
        }
    }
}
