//! A process that keeps a FUSE connection open during an engine handover: `stor-satellite keep-fuse`.
//!
//! The kernel fails a `fuse` device when the last descriptor of its connection is closed. Between two engines, the
//! agent would hold the only one. If it is killed then, the next agent fetches the descriptor from the keeper.
//!
//! The keeper exits when its socket is removed. It has no deadline, because the requests of a device wait for as
//! long as the satellite is down, as with the other transports.

use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use stor_device::fd_passing;
use stor_replication::ids::VolumeId;

use super::Context;
use crate::state_dir::Paths;

/// Interval at which the keeper checks that its socket exists.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long an agent waits for the descriptor.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

fn socket(paths: &Paths, volume: VolumeId) -> PathBuf {
    paths.control_socket(volume).with_file_name("fuse.sock")
}

/// Starts a keeper. It holds the connection and listens as soon as this returns, because it inherits both.
pub(super) fn start(context: &Context, volume: VolumeId, connection: &OwnedFd) -> io::Result<()> {
    stop(&context.paths, volume);
    let path = socket(&context.paths, volume);
    let listener = UnixListener::bind(&path)?;
    set_socket_timeout(&listener, Timeout::Recv, Some(CHECK_INTERVAL))?;
    let mut command = context.builds.own().command()?;
    command.arg("keep-fuse").arg(path);
    command
        .stdin(connection.try_clone()?)
        .stdout(OwnedFd::from(listener))
        .stderr(Stdio::null());
    stor_device::process::new_session(&mut command);
    // The runtime reaps the process.
    tokio::process::Command::from(command).spawn().map(drop)
}

/// Has the volume's keeper exit, if there is one.
pub(super) fn stop(paths: &Paths, volume: VolumeId) {
    if let Err(error) = fs::remove_file(socket(paths, volume))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%volume, %error, "cannot stop the keeper of the FUSE connection");
    }
}

/// Returns the connection that a keeper holds for an earlier agent. Cancel-safe.
pub(super) async fn fetch(paths: &Paths, volume: VolumeId) -> Option<OwnedFd> {
    let path = Some(socket(paths, volume)).filter(|path| path.exists())?;
    let received = tokio::task::spawn_blocking(move || {
        let stream = UnixStream::connect(path)?;
        stream.set_read_timeout(Some(FETCH_TIMEOUT))?;
        fd_passing::receive(&stream, &mut [0])
    });
    match received.await.ok()? {
        Ok(received) => received.fds.into_iter().next(),
        Err(error) => {
            tracing::warn!(%volume, %error, "cannot fetch the FUSE connection from its keeper");
            stop(paths, volume);
            None
        }
    }
}

/// Runs the keeper. Its standard input is the connection, and its standard output listens on `socket`.
pub fn run(socket: &Path) -> io::Result<()> {
    let listener = UnixListener::from(io::stdout().as_fd().try_clone_to_owned()?);
    while socket.exists() {
        // No error may end the keeper: the agent may have been killed again.
        if let Ok((stream, _)) = listener.accept() {
            drop(fd_passing::send_all(&stream, &[0], &[io::stdin().as_fd()]));
        }
    }
    Ok(())
}
