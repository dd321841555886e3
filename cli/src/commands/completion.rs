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

/// Completes volume names.
pub(crate) fn volumes() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        fetch_candidates(async |c| {
            Ok(c.volumes(&Filter::default())
                .await?
                .into_iter()
                .map(|v| v.name)
                .collect())
        })
    })
}

/// Completes node names.
pub(crate) fn nodes() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        fetch_candidates(async |c| Ok(c.nodes().await?.into_iter().map(|n| n.name).collect()))
    })
}

/// Completes pool names.
pub(crate) fn pools() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        fetch_candidates(async |c| Ok(c.pools().await?.into_iter().map(|p| p.name).collect()))
    })
}

/// Completes class names.
pub(crate) fn classes() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        fetch_candidates(async |c| Ok(c.classes().await?.into_iter().map(|k| k.spec.name).collect()))
    })
}

/// Completes snapshot names in the form `VOLUME@NAME`.
pub(crate) fn snapshots() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        fetch_candidates(async |c| {
            let all = c.snapshots(&Filter::default()).await?;
            Ok(all
                .into_iter()
                .map(|snapshot| format!("{}@{}", snapshot.volume, snapshot.name))
                .collect())
        })
    })
}

/// Completes schedule names.
pub(crate) fn schedules() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        fetch_candidates(async |c| Ok(c.schedules().await?.into_iter().map(|s| s.name).collect()))
    })
}

/// Completes mirror names.
pub(crate) fn mirrors() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        fetch_candidates(async |c| Ok(c.mirrors().await?.into_iter().map(|m| m.name).collect()))
    })
}

/// Completes target names.
pub(crate) fn targets() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        fetch_candidates(async |c| Ok(c.targets().await?.into_iter().map(|t| t.name).collect()))
    })
}

/// Completes remote names.
pub(crate) fn remotes() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        fetch_candidates(async |c| Ok(c.remotes().await?.into_iter().map(|r| r.name).collect()))
    })
}

/// Completes the IDs of unfinished backup jobs.
pub(crate) fn backup_jobs() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        fetch_candidates(async |c| {
            let all = c.backup_jobs(&Filter::default()).await?.into_iter();
            Ok(all
                .filter(|job| !job.state.is_finished())
                .map(|job| job.id)
                .collect())
        })
    })
}

/// Completes controller names.
pub(crate) fn controllers() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        fetch_candidates(async |c| Ok(c.controllers().await?.into_iter().map(|k| k.name).collect()))
    })
}

/// Completes tenant names.
pub(crate) fn tenants() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        fetch_candidates(async |c| Ok(c.tenants().await?.into_iter().map(|t| t.name).collect()))
    })
}

/// Completes token names.
pub(crate) fn tokens() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        fetch_candidates(async |c| Ok(c.tokens().await?.into_iter().map(|t| t.name).collect()))
    })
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
