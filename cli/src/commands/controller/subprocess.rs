//! Subprocess wrapper that runs `stor-controller` to create a controller on this machine.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use crate::error::Failure;

/// Data directory and addresses of a controller that is created on this machine.
#[derive(Debug, clap::Args)]
pub(super) struct LocalController {
    /// Data directory of the controller; must be empty
    #[arg(long, env = "STOR_CONTROLLER_DIR", default_value = "/var/lib/stor/controller")]
    pub(super) dir: PathBuf,
    /// Listen address for controllers and satellites [default: 127.0.0.1:3369]
    #[arg(long, env = "STOR_PEER_LISTEN", value_name = "ADDRESS")]
    pub(super) peer_listen: Option<String>,
    /// Listen address for the API [default: 127.0.0.1:3370]
    #[arg(long, env = "STOR_API_LISTEN", value_name = "ADDRESS")]
    api_listen: Option<String>,
    /// HOST:PORT that controllers and satellites connect to [default: the value of --peer-listen]
    #[arg(long, env = "STOR_PEER_ADDRESS", value_name = "ADDRESS")]
    pub(super) peer_address: Option<String>,
    /// HOST:PORT that API clients connect to [default: the value of --api-listen]
    #[arg(long, env = "STOR_API_ADDRESS", value_name = "ADDRESS")]
    api_address: Option<String>,
}

/// Runs `stor-controller` with `arguments` for controller `name` and waits for it to exit. `token` is the
/// join token, if one is needed. On failure, the error has the title `error_title` and the last line of the
/// process's standard error as its detail.
///
/// Cancelling the future kills the process. The call can then be repeated.
pub(super) async fn run(
    local: &LocalController,
    name: &str,
    arguments: &[&OsStr],
    token: Option<&str>,
    error_title: &str,
) -> Result<(), Failure> {
    let sibling = std::env::current_exe().map(|exe| exe.with_file_name("stor-controller"));
    let program = sibling
        .ok()
        .filter(|path| path.exists())
        .unwrap_or_else(|| PathBuf::from("stor-controller"));
    let mut command = tokio::process::Command::new(&program);
    command
        .args(arguments)
        .arg("--name")
        .arg(name)
        .arg("--dir")
        .arg(&local.dir);
    for (flag, value) in [
        ("--peer-listen", &local.peer_listen),
        ("--api-listen", &local.api_listen),
        ("--peer-address", &local.peer_address),
        ("--api-address", &local.api_address),
    ] {
        if let Some(value) = value {
            command.arg(flag).arg(value);
        }
    }
    if let Some(token) = token {
        // Pass the token in the environment, because every user on the machine can read a command line.
        command
            .env("STOR_JOIN_TOKEN", token)
            .env_remove("STOR_CONTROLLER_JOIN_TOKEN_FILE");
    }
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = command
        .output()
        .await
        .map_err(|error| spawn_failure(&program, &error))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let last_line = stderr.lines().last().unwrap_or_default();
    Err(Failure::failed(error_title).detail(last_line.trim_start_matches("stor-controller: ").to_owned()))
}

fn spawn_failure(program: &Path, error: &std::io::Error) -> Failure {
    Failure::failed(format!("cannot run {}", program.display()))
        .detail(error.to_string())
        .help(
            "run this command on the machine of the new controller, with stor-controller installed in the \
             same directory as storctl",
        )
}
