//! Shell completion. The completion script calls `storctl` itself, so it offers the current names of volumes,
//! nodes, pools and classes.

use std::time::Duration;

use clap::ValueEnum;
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::Shells;
use stor_api::client::{Client, Error, Filter};

use crate::connection::Connection;
use crate::error::Failure;
use crate::global_options::ConnectionArgs;
use crate::output;

/// Timeout for fetching names. A shell that hangs on Tab is worse than one that offers no completions.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(800);

/// Shells for which a completion script is available.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Shell {
    Bash,
    Elvish,
    Fish,
    Powershell,
    Zsh,
}

/// Prints the completion script for `shell`.
pub(crate) fn print(shell: Shell) -> Result<(), Failure> {
    let name = match shell {
        Shell::Bash => "bash",
        Shell::Elvish => "elvish",
        Shell::Fish => "fish",
        Shell::Powershell => "powershell",
        Shell::Zsh => "zsh",
    };
    let shells = Shells::builtins();
    let completer = shells
        .completer(name)
        .ok_or_else(|| Failure::failed(format!("shell completion is not supported for {name}")))?;
    let mut script = Vec::new();
    completer.write_registration("COMPLETE", "storctl", "storctl", "storctl", &mut script)?;
    output::print(&String::from_utf8_lossy(&script))
}

/// Defines one completer for each row: the list that it reads, and the candidate for each item, if any.
macro_rules! completers {
    ($($list:ident($($filter:expr)?) => $candidate:expr;)*) => {$(
        pub(crate) fn $list() -> ArgValueCandidates {
            ArgValueCandidates::new(|| {
                fetch_candidates(async |client| {
                    Ok(client.$list($(&$filter)?).await?.into_iter().filter_map($candidate).collect())
                })
            })
        }
    )*};
}

completers! {
    backup_jobs(Filter::default()) => |job| (!job.state.is_finished()).then_some(job.id);
    classes() => |class| Some(class.spec.name);
    controllers() => |controller| Some(controller.name);
    mirrors() => |mirror| Some(mirror.name);
    nodes() => |node| Some(node.name);
    pools() => |pool| Some(pool.name);
    remotes() => |remote| Some(remote.name);
    schedules() => |schedule| Some(schedule.name);
    snapshots(Filter::default()) => |snapshot| Some(format!("{}@{}", snapshot.volume, snapshot.name));
    targets() => |target| Some(target.name);
    tenants() => |tenant| Some(tenant.name);
    tokens() => |token| Some(token.name);
    volumes(Filter::default()) => |volume| Some(volume.name);
}

/// Fetches names from the cluster that the variables or the current context select. Returns no candidates if the request
/// fails.
fn fetch_candidates(query: impl AsyncFn(Client) -> Result<Vec<String>, Error>) -> Vec<CompletionCandidate> {
    let variable = |name: &str| std::env::var(name).ok().filter(|v| !v.is_empty());
    let args = ConnectionArgs {
        context: None,
        url: variable("STOR_URL")
            .unwrap_or_default()
            .split(',')
            .map(Into::into)
            .collect(),
        // Reading standard input would block the shell.
        token_file: variable("STOR_TOKEN_FILE").filter(|path| path != "-"),
        ca_file: variable("STOR_CA_FILE"),
    };
    let Ok(client) = Connection::resolve(&args).and_then(|found| found.client(COMPLETION_TIMEOUT)) else {
        return Vec::new();
    };
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return Vec::new();
    };
    let mut names = runtime.block_on(query(client)).unwrap_or_default();
    names.sort();
    names.dedup();
    names.into_iter().map(CompletionCandidate::new).collect()
}
