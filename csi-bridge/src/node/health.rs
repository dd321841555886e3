//! Detection of a file system that the kernel has shut down after an error. It stays dead until its last mount is
//! removed, even if the volume works.
//!
//! The probe never writes, so a frozen or full file system passes it.

use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::fs::StatVfs;
use rustix::io::Errno;
use stor_host::mountinfo;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::stage::mount_table_error;
use super::{Node, mounts};
use crate::wait::Wait;

/// Maximum wait for a probe, which normally needs no I/O.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a mounted file system.
pub(super) enum Condition {
    Alive(Box<StatVfs>),
    Dead,
    /// The probe has not returned. The file system may recover.
    Unresponsive,
}

impl Node {
    /// Probes the file system of `device` that is mounted at `at`. Cancel-safe.
    pub(super) async fn probe(
        &self,
        device: (u32, u32),
        at: &Path,
        until: Instant,
    ) -> Result<Condition, Status> {
        let until = until.min(Instant::now() + PROBE_TIMEOUT);
        let subject = format!("file system {device:?}");
        let mut wait = Wait::new(until, subject.clone());
        // With the lock, a hung file system occupies only one thread.
        let guard = loop {
            match self.locks.try_lock(&subject) {
                Ok(guard) => break guard,
                Err(_) if wait.pause("it is being probed").await.is_ok() => {}
                Err(_) => return Ok(Condition::Unresponsive),
            }
        };
        let path = at.to_owned();
        let probe = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            inspect(device, &path)
        });
        let Ok(result) = timeout_at(until, probe).await else {
            return Ok(Condition::Unresponsive);
        };
        result
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| Status::unavailable(format!("cannot inspect {}: {error}", at.display())))
    }

    /// Like [`Self::probe`], but fails if the file system does not respond.
    pub(super) async fn is_dead(
        &self,
        volume: &str,
        device: (u32, u32),
        at: &Path,
        until: Instant,
    ) -> Result<bool, Status> {
        match self.probe(device, at, until).await? {
            Condition::Alive(_) => Ok(false),
            Condition::Dead => Ok(true),
            Condition::Unresponsive => Err(Status::unavailable(unresponsive_message(volume))),
        }
    }

    /// Whether the staged file system is dead and can be mounted again. Fails if it is dead and still in use.
    pub(super) async fn needs_remount(
        &self,
        volume: &str,
        device: (u32, u32),
        staging: &Path,
        until: Instant,
    ) -> Result<bool, Status> {
        if !self.is_dead(volume, device, staging, until).await? {
            return Ok(false);
        }
        let users = mounts::elsewhere(device, &[staging]).map_err(|error| mount_table_error(&error))?;
        match users.first() {
            None => Ok(true),
            Some(user) => Err(Status::failed_precondition(format!(
                "{} (it is mounted at {})",
                dead_message(volume),
                user.display()
            ))),
        }
    }
}

pub(super) fn dead_message(volume: &str) -> String {
    format!(
        "the kernel has shut down the file system of volume {volume} after an error: delete the pods that use it on \
         this node, so that it is mounted again"
    )
}

pub(super) fn unresponsive_message(volume: &str) -> String {
    format!("the file system of volume {volume} does not respond; see `storctl volume describe {volume}`")
}

fn inspect(device: (u32, u32), at: &Path) -> io::Result<Condition> {
    // After a shutdown, ext4 and XFS fail this call before they look for the attribute.
    let is_shut_down = || rustix::fs::getxattr(at, "user.stor-probe", &mut [0_u8; 1][..]) == Err(Errno::IO);
    if is_aborted(&mountinfo::read()?, device) || is_shut_down() {
        return Ok(Condition::Dead);
    }
    Ok(Condition::Alive(Box::new(rustix::fs::statvfs(at)?)))
}

/// Newer kernels name the state of an aborted ext4. Older ones make it read-only below its writable mounts.
fn is_aborted(table: &[u8], device: (u32, u32)) -> bool {
    let has = |options: &[u8], name: &str| {
        options
            .split(|byte| *byte == b',')
            .any(|one| one == name.as_bytes())
    };
    mountinfo::parse(table)
        .filter(|mount| mount.device == device)
        .any(|mount| {
            has(mount.super_options, "emergency_ro")
                || has(mount.super_options, "shutdown")
                || has(mount.super_options, "ro") && has(mount.options, "rw")
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::Limits;

    #[test]
    fn abort_is_distinguished_from_a_read_only_mount() {
        for (mount, file_system, expected) in [
            ("rw", "rw,errors=remount-ro", false),
            ("ro", "rw", false),
            ("ro", "ro", false),
            ("rw", "ro", true),
            ("ro", "rw,emergency_ro", true),
            ("rw", "rw,shutdown", true),
        ] {
            let line = format!("36 35 7:1 / /x {mount} - ext4 /dev/loop1 {file_system}");
            assert_eq!(is_aborted(line.as_bytes(), (7, 1)), expected, "{line}");
            assert!(!is_aborted(line.as_bytes(), (7, 2)));
        }
    }

    #[tokio::test]
    async fn hung_probe_is_not_repeated_and_does_not_mean_dead() {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        let node = Node::new(
            &at.join("local.sock"),
            Limits {
                volumes: 0,
                unmount: Duration::ZERO,
            },
            String::new(),
        );
        let hung = node.locks.try_lock("file system (0, 0)").unwrap();
        let result = node
            .needs_remount("a", (0, 0), at, Instant::now() + Duration::from_millis(50))
            .await;
        assert_eq!(result.unwrap_err().message(), unresponsive_message("a"));
        drop(hung);
        assert!(
            !node
                .needs_remount("a", (0, 0), at, Instant::now() + PROBE_TIMEOUT)
                .await
                .unwrap()
        );
    }
}
