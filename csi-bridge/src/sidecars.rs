//! The processes that are connected to the controller plugin.
//!
//! A sidecar notices a closed connection only at its next call. Until then it renews its Lease, and so keeps the
//! sidecar of another pod from working. A pod that has lost Stor therefore terminates its sidecars. That needs
//! `shareProcessNamespace`, which the chart sets: the kernel does not name a peer in another PID namespace.

use std::os::fd::OwnedFd;
use std::sync::Mutex;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, getpid, pidfd_open, pidfd_send_signal};
use stor_host::lock;
use tokio::net::UnixStream;

/// Holds a pidfd for each process, so that a signal cannot reach a later process with the same ID.
#[derive(Debug, Default)]
pub(crate) struct Sidecars(Mutex<Vec<(Pid, OwnedFd)>>);

impl Sidecars {
    /// Remembers the process at the other end of a new connection.
    pub(crate) fn add(&self, connection: &UnixStream) {
        let peer = connection.peer_cred().ok().and_then(|peer| peer.pid());
        let Some(pid) = peer.and_then(Pid::from_raw).filter(|pid| *pid != getpid()) else {
            return;
        };
        let mut all = lock(&self.0);
        // Each liveness probe is a new process.
        all.retain(|(known, process)| *known != pid && !has_exited(process));
        if let Ok(process) = pidfd_open(pid, PidfdFlags::empty()) {
            all.push((pid, process));
        }
    }

    /// Sends SIGTERM to each of the processes. The kubelet restarts them.
    pub(crate) fn terminate(self) {
        for (pid, process) in lock(&self.0).iter().filter(|(_, process)| !has_exited(process)) {
            if let Err(error) = pidfd_send_signal(process, Signal::TERM) {
                tracing::warn!(%pid, %error, "cannot terminate a sidecar; it keeps its Lease until its next call");
            }
        }
    }
}

fn has_exited(process: &OwnedFd) -> bool {
    let mut exit = [PollFd::new(process, PollFlags::IN)];
    poll(&mut exit, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}
