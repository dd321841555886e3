//! `storctl controller backup`: writes a copy of the catalogue to a file.
//!
//! The file gets its final name only after it is complete, verified and durable. An interrupted backup leaves
//! the previous file intact.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;
use stor_api::backup::{self, Description};
use stor_api::client::DownloadError;
use stor_api::size;
use stor_host::atomic_file::sync_directory;

use crate::context::Context;
use crate::error::Failure;

/// The result of a backup, as printed.
#[derive(Debug, Serialize)]
struct BackupResult {
    file: PathBuf,
    bytes: u64,
    #[serde(flatten)]
    description: Description,
}

pub(super) async fn backup(context: &Context, file: &Path, local: bool) -> Result<(), Failure> {
    let temporary = temporary_path(file)?;
    context.preview_steps(vec![format!(
        "write a backup of the catalogue to {}",
        file.display()
    )])?;
    let result = write(context, file, &temporary, local).await;
    if result.is_err()
        && let Err(error) = std::fs::remove_file(&temporary)
        && error.kind() != io::ErrorKind::NotFound
    {
        crate::output::note(&format!(
            "cannot remove temporary file {}: {error}",
            temporary.display()
        ));
    }
    context.out.object(&result?, |result| {
        let caveat = if result.description.complete {
            ""
        } else {
            " (its local copy; the latest entries may be missing)"
        };
        format!(
            "catalogue of cluster {} written to {}: {}, up to entry {}, from controller {}{caveat}\n",
            result.description.cluster_id,
            result.file.display(),
            size::format(result.bytes),
            result.description.applied,
            result.description.controller
        )
    })
}

fn io_failure(action: &str, path: &Path) -> impl FnOnce(io::Error) -> Failure {
    let text = format!("cannot {action} {}", path.display());
    move |error| Failure::failed(text).detail(error.to_string())
}

/// Returns the temporary path for `file`. It is in the same directory, so that it can be renamed atomically.
fn temporary_path(file: &Path) -> Result<PathBuf, Failure> {
    let name = file
        .file_name()
        .ok_or_else(|| Failure::failed(format!("{} is not a valid file name", file.display())))?;
    let mut temporary = name.to_owned();
    temporary.push(format!(".{}.part", std::process::id()));
    Ok(file.with_file_name(temporary))
}

async fn write(
    context: &Context,
    file: &Path,
    temporary: &Path,
    local: bool,
) -> Result<BackupResult, Failure> {
    use std::os::unix::fs::OpenOptionsExt as _;
    // The catalogue contains secrets, and other users may be able to write to the directory. Create a new
    // file, so that no other process can already have it open.
    match std::fs::remove_file(temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(io_failure("remove", temporary)(error));
        }
        _ => {}
    }
    let mut out = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(temporary)
        .map_err(io_failure("write", temporary))?;
    context
        .client
        .backup(local, &mut out)
        .await
        .map_err(|error| match error {
            DownloadError::Call(error) => {
                let failure = Failure::from(error);
                if local {
                    failure
                } else {
                    let help =
                        "use --local to back up the local catalogue of a controller that is still running";
                    let help = if failure.help.is_empty() {
                        help.to_owned()
                    } else {
                        format!("{}; {help}", failure.help)
                    };
                    failure.help(help)
                }
            }
            other => Failure::failed(other.to_string()).help("retry the command"),
        })?;
    out.sync_all().map_err(io_failure("write", temporary))?;
    drop(out);
    let description = backup::check(temporary).map_err(|error| {
        Failure::failed("the received backup is incomplete or corrupt")
            .detail(error.to_string())
            .help("retry the command")
    })?;
    let bytes = std::fs::metadata(temporary)
        .map_err(io_failure("read the size of", temporary))?
        .len();
    std::fs::rename(temporary, file).map_err(io_failure("rename the temporary file to", file))?;
    let directory = match file.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    sync_directory(directory).map_err(io_failure("sync", directory))?;
    Ok(BackupResult {
        file: file.to_owned(),
        bytes,
        description,
    })
}
