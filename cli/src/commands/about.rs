//! `storctl version` and `storctl man`.

use std::path::Path;
use std::time::Duration;

use serde::Serialize;

use crate::connection::Connection;
use crate::error::Failure;
use crate::global_options::Global;
use crate::output::table::Fields;
use crate::output::{Done, Output};

/// The version of `storctl` is also wanted where no cluster answers.
const VERSION_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize)]
struct Versions {
    client: &'static str,
    /// The version of the leading controller, if it could be read.
    cluster: Option<String>,
}

/// Prints the versions of `storctl` and of the leading controller.
pub(crate) async fn version(global: &Global, out: &Output) -> Result<(), Failure> {
    let client = Connection::resolve(&global.connection)?.client(global.timeout.min(VERSION_TIMEOUT))?;
    let cluster = client
        .status()
        .await
        .map(|status| status.version)
        .map_err(Failure::from);
    let versions = Versions {
        client: env!("CARGO_PKG_VERSION"),
        cluster: cluster.as_ref().ok().cloned(),
    };
    out.object(&versions, |versions| {
        let cluster = cluster.unwrap_or_else(|failure| format!("unknown ({})", failure.title));
        Fields::default()
            .field("Client", versions.client)
            .field("Cluster", cluster)
            .render()
    })
}

/// Writes one man page for each command into `directory`.
pub(crate) fn man(
    global: &Global,
    out: &Output,
    program: clap::Command,
    directory: &Path,
) -> Result<(), Failure> {
    let name = directory.display().to_string();
    if global.dry_run {
        return out.step(format!("write the man pages to {name}"));
    }
    std::fs::create_dir_all(directory)
        .and_then(|()| clap_mangen::generate_to(program, directory))
        .map_err(|error| Failure::failed(format!("cannot write the man pages to {name}: {error}")))?;
    out.done(
        &Done::new("directory", &name, "written"),
        &format!("man pages written to {name}"),
    )
}
