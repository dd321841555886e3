//! Liveness probe of the agent. The main loop itself accepts a connection on `STATE/probe.sock` and writes one
//! byte, so an answer proves that the loop runs. It says nothing about the controllers or the volumes.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use thiserror::Error;
use tokio::net::UnixListener;

use crate::state_dir::{Paths, probe_socket};

/// Delay after a failed accept, for example without a free descriptor.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A failed probe.
#[derive(Debug, Error)]
pub enum ProbeError {
    /// Nothing listens on the socket, or the satellite exited without an answer.
    #[error("no satellite is running on {}: {source}", path.display())]
    NotRunning {
        /// The state directory.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The main loop hangs.
    #[error("the satellite did not answer within {} s; restart it", .0.as_secs())]
    Timeout(Duration),
}

/// Probes the satellite that runs on `state_dir`. Blocks for at most `timeout`.
pub fn ask(state_dir: &Path, timeout: Duration) -> Result<(), ProbeError> {
    let not_running = |source| ProbeError::NotRunning {
        path: state_dir.to_owned(),
        source,
    };
    let socket = probe_socket(&state_dir.canonicalize().map_err(not_running)?);
    let (sender, answer) = mpsc::sync_channel(1);
    // Connecting has no timeout, and blocks when the backlog of a hung satellite is full.
    let exchange = move || UnixStream::connect(socket)?.read_exact(&mut [0]);
    std::thread::spawn(move || sender.send(exchange()));
    let answer = answer.recv_timeout(timeout);
    answer
        .map_err(|_| ProbeError::Timeout(timeout))?
        .map_err(not_running)
}

/// The agent's end of the probe socket.
#[derive(Debug)]
pub(super) struct ProbeListener(Option<UnixListener>);

impl ProbeListener {
    /// Listens in a locked state directory. A failure is only logged, because volumes do not depend on it.
    pub(super) fn bind(paths: &Paths) -> Self {
        let socket = probe_socket(paths.root());
        // If a stale socket cannot be removed, binding reports it.
        drop(std::fs::remove_file(&socket));
        let listener = UnixListener::bind(&socket).inspect_err(|error| {
            tracing::error!(socket = %socket.display(), %error, "cannot listen for liveness probes");
        });
        Self(listener.ok())
    }

    /// Answers the next probe. Cancel-safe.
    pub(super) async fn answer(&self) {
        let Some(listener) = &self.0 else {
            return std::future::pending().await;
        };
        match listener.accept().await {
            // The socket's buffer is empty, so the write fails only if the client has given up.
            Ok((stream, _)) => drop(stream.into_std().and_then(|mut stream| stream.write(b"\n"))),
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_dir::StateDir;

    #[tokio::test]
    async fn probe_succeeds_only_if_the_loop_answers() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path(), "k1").unwrap();
        let (root, long) = (dir.path().to_owned(), Duration::from_mins(1));
        std::assert_matches!(ask(&root, long), Err(ProbeError::NotRunning { .. }));
        let listener = ProbeListener::bind(state.paths());
        let asked = tokio::task::spawn_blocking(move || ask(&root, long));
        listener.answer().await;
        asked.await.unwrap().unwrap();
        let unanswered = ask(dir.path(), Duration::from_millis(20));
        std::assert_matches!(unanswered, Err(ProbeError::Timeout(_)));
    }
}
