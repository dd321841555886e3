//! `storctl status --check`: the cluster's health as a Nagios plugin reports it.
//!
//! The usual exit statuses do not apply, because a monitor would read a usage error (2) as a critical cluster.

use std::cmp::Reverse;
use std::ffi::OsString;
use std::process::ExitCode;

use stor_api::objects::{Health, Severity, Status};
use stor_input::text::printable;

use crate::context::Context;
use crate::error::Failure;
use crate::global_options::Global;
use crate::output::{Output, print};

const UNKNOWN: u8 = 3;
/// NRPE 2 cuts the line after 1 KiB, and the performance data comes last.
const MAX_SUMMARY_CHARS: usize = 400;

/// Whether a command line that could not be parsed asks for the check.
pub(crate) fn is_requested(words: &[OsString]) -> bool {
    words.iter().any(|word| word == "status")
        && words
            .iter()
            .any(|word| word.as_encoded_bytes().starts_with(b"--check"))
}

/// Runs the check.
pub(crate) async fn run(global: &Global) -> ExitCode {
    let read = async {
        let context = Context::new(global, Output::new(global.output))?;
        Ok::<_, Failure>(context.client.status().await?)
    };
    let status = match read.await {
        Ok(status) => status,
        Err(failure) => return unknown(&failure),
    };
    let (code, word) = match status.health {
        Health::Ok => (0, "OK"),
        Health::Warn => (1, "WARNING"),
        Health::Err => (2, "CRITICAL"),
    };
    finish(
        code,
        &format!(
            "{word} - {} | {}",
            one_line(&summary(&status)),
            performance_data(&status)
        ),
    )
}

/// Reports why the check could not be made.
pub(crate) fn unknown(failure: &Failure) -> ExitCode {
    let text = [failure.title.as_str(), &failure.help].join("; ");
    finish(
        UNKNOWN,
        &format!("UNKNOWN - {}", one_line(text.trim_end_matches("; "))),
    )
}

fn finish(code: u8, line: &str) -> ExitCode {
    print(&format!("STOR {line}\n")).map_or(UNKNOWN, |()| code).into()
}

/// A `|` would start the performance data.
fn one_line(text: &str) -> String {
    printable(&text.replace('\n', " ").replace('|', "/"))
        .chars()
        .take(MAX_SUMMARY_CHARS)
        .collect()
}

fn summary(status: &Status) -> String {
    let mut checks: Vec<_> = status
        .checks
        .iter()
        .filter(|one| one.severity != Severity::Info)
        .collect();
    if checks.is_empty() {
        return "no health check fails".to_owned();
    }
    checks.sort_by_key(|one| Reverse(one.severity));
    let each: Vec<_> = checks
        .iter()
        .map(|one| format!("{}: {}", one.code, one.message))
        .collect();
    each.join(", ")
}

/// The labels do not depend on the cluster's state, because graphing tools need the same ones in each run.
fn performance_data(status: &Status) -> String {
    let volumes: u64 = status.volumes.values().sum();
    let healthy = status.volumes.get("healthy").unwrap_or(&0);
    let text = format!("volumes={volumes};;;0 volumes_healthy={healthy};;;0;{volumes}");
    if super::is_of_tenant(status) {
        return text;
    }
    format!(
        "{text} controllers_online={};;;0;{} storage_nodes_online={};;;0;{} free={}B;;;0;{}",
        status.controllers.iter().filter(|one| one.online).count(),
        status.controllers.len(),
        status.nodes.storage_online,
        status.nodes.storage,
        status.pools.iter().map(|pool| pool.free_bytes).sum::<u64>(),
        status.pools.iter().map(|pool| pool.capacity_bytes).sum::<u64>(),
    )
}
