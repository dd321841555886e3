//! `storctl support-bundle`: cluster state and this machine's logs in one archive.
//!
//! A bundle is needed most when the cluster is broken, so a source that fails is listed and skipped. Secrets
//! stay out in two ways: only files with known names are read, and all text is redacted.

mod archive;
mod cluster;
mod files;
mod programs;
mod redact;

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;
use tokio::time::Instant;

use crate::connection::Connection;
use crate::error::Failure;
use crate::global_options::Global;
use crate::output::Output;
use archive::{Archive, Missing};

/// Maximum number of missing items that are printed. The manifest has all of them.
const MAX_PRINTED_MISSING: usize = 10;

/// Arguments of `support-bundle`.
#[derive(Debug, Args)]
pub(crate) struct SupportBundleArgs {
    /// Archive to create [default: stor-support-TIME.tar.gz]
    #[arg(value_hint = clap::ValueHint::FilePath)]
    file: Option<PathBuf>,
    /// Configuration, state or quickstart directory to read instead of the usual ones; repeatable
    #[arg(long, value_name = "DIR", value_hint = clap::ValueHint::DirPath)]
    dir: Vec<PathBuf>,
}

#[derive(Serialize)]
struct Report {
    file: String,
    collected: usize,
    missing: Vec<Missing>,
}

pub(crate) async fn run(global: &Global, out: &Output, args: SupportBundleArgs) -> Result<(), Failure> {
    let name = format!(
        "stor-support-{}",
        jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ")
    );
    let path = args.file.unwrap_or_else(|| format!("{name}.tar.gz").into());
    if global.dry_run {
        return out.step(format!("write a support bundle to {}", path.display()));
    }
    let mut archive = Archive::create(&path, name)?;
    // Each half gets its share of the time, so that a hung disk or a hung cluster does not cost the other.
    let start = Instant::now();
    let (local_deadline, deadline) = (start + global.timeout / 2, start + global.timeout);
    let connection = Connection::resolve(&global.connection);
    let token_file = connection
        .as_ref()
        .ok()
        .and_then(|connection| connection.cluster.token_file.clone());
    programs::collect(&mut archive, local_deadline).await;
    files::collect(&mut archive, args.dir, token_file, local_deadline).await;
    match connection.and_then(|connection| connection.client(cluster::CALL_TIMEOUT)) {
        Ok(client) => cluster::collect(&mut archive, &client, deadline).await,
        Err(failure) => archive.skip(cluster::EVERYTHING, &failure.title),
    }
    let (collected, missing) = archive.finish()?;
    let report = Report {
        file: path.display().to_string(),
        collected,
        missing,
    };
    out.object(&report, render)
}

fn render(report: &Report) -> String {
    let mut lines = vec![format!(
        "support bundle with {} files written to {}",
        report.collected, report.file
    )];
    if !report.missing.is_empty() {
        lines.push("not collected:".to_owned());
    }
    let printed = report.missing.iter().take(MAX_PRINTED_MISSING);
    lines.extend(printed.map(|missing| format!("  {}: {}", missing.item, missing.reason)));
    if report.missing.len() > MAX_PRINTED_MISSING {
        lines.push(format!(
            "  and {} more; see manifest.json",
            report.missing.len() - MAX_PRINTED_MISSING
        ));
    }
    lines.push(
        "It has no tokens or keys. It has names, addresses and properties: review it before you share it.\n"
            .to_owned(),
    );
    lines.join("\n")
}
