//! Detection of inherited clients: clients of an earlier engine of this attachment that may still be alive.
//!
//! A client that reconnects assumes that a later flush covers its earlier writes. If every in-sync replica
//! has lost acknowledged writes in the meantime, such a client must get an error (R8). After the client's own
//! reboot, that is unnecessary. For FUSE, the saved session shows whether a client is alive. For the other
//! transports, the engine writes a marker file with the current boot ID when it first has a client.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use stor_device::clock;

fn marker_path(control: &Path) -> PathBuf {
    control.with_file_name("guest")
}

/// The marker file of one engine, which writes it once. The default marker writes nothing.
#[derive(Debug, Default)]
pub struct ClientMarker {
    /// The control socket, until the marker has been written next to it.
    control: Option<PathBuf>,
}

impl ClientMarker {
    /// The marker of the engine with this control socket. Writes nothing yet.
    pub fn new(control: &Path) -> Self {
        Self {
            control: Some(control.to_owned()),
        }
    }

    /// Records that the engine has a client. Call it before a request is submitted.
    #[inline]
    pub fn record(&mut self) {
        if let Some(control) = self.control.take() {
            record(&control);
        }
    }
}

fn record(control: &Path) {
    let written = clock::boot_id().and_then(|boot| fs::write(marker_path(control), boot));
    if let Err(error) = written {
        tracing::error!(%error, "cannot write the client marker; if this engine crashes, the next one will not know about its \
             client");
    }
}

/// Whether an earlier engine had a client during this boot and has not stopped gracefully since.
pub fn may_be_alive(control: &Path) -> bool {
    match fs::read_to_string(marker_path(control)) {
        Ok(boot) => clock::boot_id().is_ok_and(|now| now == boot),
        Err(error) => {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::error!(%error, "cannot read the client marker; assuming that a client is alive");
            }
            error.kind() != io::ErrorKind::NotFound
        }
    }
}

/// Removes the marker. Call it when no client is alive, or when the engine stops gracefully with all writes
/// flushed.
pub fn forget(control: &Path) {
    if let Err(error) = fs::remove_file(marker_path(control))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "cannot remove the client marker");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_marker_lasts_until_graceful_stop_or_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let control = dir.path().join("control.sock");
        assert!(!may_be_alive(&control));
        record(&control);
        assert!(may_be_alive(&control));
        fs::write(marker_path(&control), "another boot").unwrap();
        assert!(!may_be_alive(&control));
        record(&control);
        forget(&control);
        assert!(!may_be_alive(&control));
    }
}
