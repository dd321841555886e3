//! `stor-controller`, run to make a controller on this machine.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use crate::error::Failure;

/// Where a controller that is made here has its data, and where it listens.
#[derive(Debug, clap::Args)]
pub(super) struct Here {
    /// Its directory, which must be empty
    #[arg(long, env = "STOR_CONTROLLER_DIR", default_value = "/var/lib/stor/controller")]
    pub(super) dir: PathBuf,
    /// Where it listens for controllers and satellites [default: 127.0.0.1:3369]
    #[arg(long, env = "STOR_PEER_LISTEN", value_name = "ADDRESS")]
    pub(super) peer_listen: Option<String>,
    /// Where it listens for the API [default: 127.0.0.1:3370]
    #[arg(long, env = "STOR_API_LISTEN", value_name = "ADDRESS")]
    api_listen: Option<String>,
    /// HOST:PORT under which others reach the first [default: where it listens]
    #[arg(long, env = "STOR_PEER_ADDRESS", value_name = "ADDRESS")]
    pub(super) peer_address: Option<String>,
    /// HOST:PORT under which others reach the second [default: where it listens]
    #[arg(long, env = "STOR_API_ADDRESS", value_name = "ADDRESS")]
    api_address: Option<String>,
}

/// Runs `stor-controller VERB` for a controller `name` to its end, with the token it joins with. The failure says why it could not, and `otherwise`.
/// Cancelled, it is killed; it can be repeated then.
pub(super) async fn run(
    here: &Here,
    name: &str,
    words: &[&OsStr],
    token: Option<&str>,
    otherwise: &str,
) -> Result<(), Failure> {
    let beside = std::env::current_exe().map(|me| me.with_file_name("stor-controller"));
    let program = beside
        .ok()
        .filter(|path| path.exists())
        .unwrap_or_else(|| PathBuf::from("stor-controller"));
    let mut command = tokio::process::Command::new(&program);
    command
        .args(words)
        .arg("--name")
        .arg(name)
        .arg("--dir")
        .arg(&here.dir);
    for (flag, value) in [
        ("--peer-listen", &here.peer_listen),
        ("--api-listen", &here.api_listen),
        ("--peer-address", &here.peer_address),
        ("--api-address", &here.api_address),
    ] {
        if let Some(value) = value {
            command.arg(flag).arg(value);
        }
    }
    if let Some(token) = token {
        // Not an argument: those can be seen by everybody on the machine.
        command
            .env("STOR_JOIN_TOKEN", token)
            .env_remove("STOR_CONTROLLER_JOIN_TOKEN_FILE");
    }
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = command
        .output()
        .await
        .map_err(|error| cannot_run(&program, &error))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    let why = said.lines().last().unwrap_or_default();
    Err(Failure::failed(otherwise).why(why.trim_start_matches("stor-controller: ").to_owned()))
}

fn cannot_run(program: &Path, error: &std::io::Error) -> Failure {
    Failure::failed(format!("cannot run {}", program.display()))
        .why(error.to_string())
        .help("a controller is made on the machine it is to run on: install stor-controller beside storctl")
}
