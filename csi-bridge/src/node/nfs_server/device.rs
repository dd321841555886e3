//! Monitoring of the exported device, so that clients wait for the next server instead of receiving its errors.
//!
//! The satellite lets a fenced device stall before it fails, so stopping the server at a stall comes in time. The
//! satellite's word is not enough for that: the device keeps working while the satellite restarts.

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rustix::fs::{Mode, OFlags};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::node::Node;
use crate::node::health::Condition;
use crate::node::satellite::Device;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Longer than the pause when a replica fails or the engine restarts.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(2);
const EXPANSION_RETRY_INTERVAL: Duration = Duration::from_mins(1);
const BLOCK_BYTES: usize = 4096;

impl Node {
    /// Keeps `is_stalled` current, and fails when the device does. Cancel-safe.
    pub(super) async fn watch_device(
        &self,
        volume: &str,
        device: &Device,
        is_stalled: &watch::Sender<bool>,
    ) -> anyhow::Result<Infallible> {
        loop {
            sleep(POLL_INTERVAL).await;
            if let Ok(Ok(Some(reply))) = timeout(POLL_INTERVAL, self.satellite.condition(volume)).await {
                ensure!(!reply.fenced, "this node was fenced from volume {volume}");
                if reply.serves && (reply.major, reply.minor) == device.number {
                    continue;
                }
            }
            let path = device.path.clone();
            let mut read = tokio::task::spawn_blocking(move || read_uncached(&path));
            let result = if let Ok(result) = timeout(STALL_TIMEOUT, &mut read).await {
                result
            } else {
                is_stalled.send_replace(true);
                read.await
            };
            result?
                .with_context(|| format!("volume {volume} has failed, or this node was fenced from it"))?;
            is_stalled.send_replace(false);
        }
    }

    /// Expands the file system with its volume. Returns if that needs a new attachment, and fails if the file
    /// system is dead. Cancel-safe.
    pub(super) async fn maintain(&self, volume: &str, staged: &Device, root: &Path) -> anyhow::Result<()> {
        let (mut size, mut next_attempt) = (0, Instant::now());
        loop {
            sleep(MAINTENANCE_INTERVAL).await;
            let until = Instant::now() + STALL_TIMEOUT;
            ensure!(
                !matches!(self.probe(staged.number, root, until).await, Ok(Condition::Dead)),
                "the kernel has shut down the file system of volume {volume}; see the node's kernel log"
            );
            let Ok(device) = self.satellite.device(volume, until).await else {
                continue;
            };
            if device.size == size || Instant::now() < next_attempt {
                continue;
            }
            if device.keeps_size && device.bytes().is_ok_and(|bytes| bytes < device.size) {
                tracing::info!(
                    volume,
                    "stopping, because this kernel cannot expand the device online"
                );
                return Ok(());
            }
            match self.expand_filesystem(volume, &device, root, until).await {
                Ok(()) => size = device.size,
                Err(failure) => {
                    tracing::warn!(
                        volume,
                        error = failure.message(),
                        "cannot expand the file system; delete this pod to expand it offline"
                    );
                    next_attempt = Instant::now() + EXPANSION_RETRY_INTERVAL;
                }
            }
        }
    }
}

fn read_uncached(device: &Path) -> io::Result<()> {
    #[repr(align(4096))]
    struct Block([u8; BLOCK_BYTES]);
    let device = File::from(rustix::fs::open(
        device,
        OFlags::DIRECT | OFlags::CLOEXEC,
        Mode::empty(),
    )?);
    device.read_exact_at(&mut Block([0; BLOCK_BYTES]).0, 0)
}
