//! The signals that stop the program.

use std::io;

use tokio::signal::unix::{SignalKind, signal};

/// Returns a future that completes at SIGTERM or SIGINT.
pub(crate) fn termination() -> io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}
