//! Free space under the satellite's state directory, so that the controller can warn before it is full.

use std::path::Path;
use std::time::Duration;

use stor_proto::satellite::StateDirectory;
use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_secs(5);

/// Measures free space in a background task, because `statvfs` blocks if the disk hangs. The task stops when
/// this value is dropped.
#[derive(Debug)]
pub(super) struct SpaceWatch(watch::Receiver<StateDirectory>);

impl SpaceWatch {
    pub(super) fn start(directory: &Path) -> Self {
        let (sender, receiver) = watch::channel(StateDirectory {
            path: directory.display().to_string(),
            ..Default::default()
        });
        let directory = directory.to_owned();
        tokio::spawn(async move {
            while !sender.is_closed() {
                let path = directory.clone();
                let measured = tokio::task::spawn_blocking(move || rustix::fs::statvfs(&path)).await;
                if let Ok(Ok(space)) = measured {
                    sender.send_modify(|state| {
                        state.capacity_bytes = space.f_blocks.saturating_mul(space.f_frsize);
                        state.free_bytes = space.f_bavail.saturating_mul(space.f_frsize);
                    });
                }
                tokio::time::sleep(INTERVAL).await;
            }
        });
        Self(receiver)
    }

    /// The last measurement, with the error of the last write.
    pub(super) fn report(&self, error: &str) -> StateDirectory {
        StateDirectory {
            error: error.to_owned(),
            ..self.0.borrow().clone()
        }
    }
}
