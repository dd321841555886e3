//! The command that gets a volume's key from a key service.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use stor_encryption::Passphrase;
use stor_replication::ids::VolumeId;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;

pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// The most characters of its error output in a message.
const MAX_MESSAGE: usize = 300;

/// Ends what the shell has started, also if the search is cancelled.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        _ = self.0.map(|pid| kill_process_group(pid, Signal::KILL));
    }
}

/// Reads one byte more than a key may have. A command that writes on then gets `SIGPIPE`.
async fn read(pipe: Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(Passphrase::MAX_BYTES + 2);
    if let Some(pipe) = pipe {
        drop(
            pipe.take(Passphrase::MAX_BYTES as u64 + 1)
                .read_to_end(&mut bytes)
                .await,
        );
    }
    bytes
}

/// Runs `line` in a shell. An error completes the sentence "the key command …".
pub(super) async fn run(
    line: &str,
    (id, name): (VolumeId, &str),
    timeout: Duration,
) -> Result<Passphrase, String> {
    let mut child = Command::new("/bin/sh")
        .args(["-c", line])
        .envs([("STOR_VOLUME", name), ("STOR_VOLUME_ID", &id.to_string())])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .map_err(|error| format!("cannot be started: {error}"))?;
    let mut group = Group(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
    let ended = async {
        let (key, errors) = tokio::join!(read(child.stdout.take()), read(child.stderr.take()));
        (zeroize::Zeroizing::new(key), errors, child.wait().await)
    };
    let late = |_| format!("has not ended within {} s", timeout.as_secs());
    let (key, errors, status) = tokio::time::timeout(timeout, ended).await.map_err(late)?;
    // Another process may get the ID from now on.
    group.0 = None;
    let status = status.map_err(|error| format!("has failed: {error}"))?;
    if !status.success() && key.len() <= Passphrase::MAX_BYTES {
        let errors = String::from_utf8_lossy(&errors)
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        return Err(format!("has failed ({status}): {errors:.MAX_MESSAGE$}"));
    }
    Passphrase::new(&key).map_err(|error| format!("has printed no key: {error}"))
}
