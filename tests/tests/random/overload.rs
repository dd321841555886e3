//! The step `saturate`: the disks or the links become slow, and a client wants far more than they give.
//!
//! That is no fault. It excuses nothing, and must cost neither that client nor the writer a replica.

use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use stor_api::objects::Event;
use stor_tests::cluster::{POOL, STORAGE, machine_of};
use stor_tests::disk_limit::DiskLimit;
use stor_tests::medium::Medium;
use stor_tests::{skip, wait};

use super::serving::STEADY_VOLUME;
use super::verdicts::STALLED;
use super::world::World;

/// The volume of the client. The other steps and the model leave it alone.
pub(super) const BUSY_VOLUME: &str = "busy";
/// With these, what an engine may have in flight needs more than the request timeout.
const DISK_IOPS: u32 = 40;
const LINK_KBITS: u32 = 20_000;
/// More than the request timeout.
const MIN_DURATION: Duration = Duration::from_secs(15);
const FAILURE_EVENTS: [&str; 2] = ["replica-removed", "node-offline"];

pub(super) struct Overload {
    client: Child,
    disk_limit: Option<DiskLimit>,
    has_slow_links: bool,
    start: Instant,
    /// The last event before it. `None` once a fault can explain the later ones.
    pub last_event: Option<u64>,
}

impl Drop for Overload {
    fn drop(&mut self) {
        _ = self.client.kill();
    }
}

impl World {
    fn events(&self) -> anyhow::Result<Vec<Event>> {
        wait::that(wait::LONG, "the controllers list the events", || {
            let events = self.site.get("event list --limit 1000")?;
            Ok(events.ok_or_else(|| "they do not answer".to_owned()))
        })
    }

    fn throttle_links(&self, kbits: Option<u32>) -> anyhow::Result<()> {
        let network = self.site.cluster.network()?;
        STORAGE
            .iter()
            .try_for_each(|node| network.throttle(&machine_of(node), kbits))
    }

    /// Starts the overload of the `disks` or the `links`.
    pub(super) fn saturate(&mut self, what: &str) -> anyhow::Result<bool> {
        let has_slow_links = what == "links";
        let is_possible = self.overload.is_none()
            && self.faults.is_empty()
            && (!has_slow_links || self.site.cluster.network().is_ok());
        if !is_possible || !self.observe()? {
            return Ok(false);
        }
        let Some(medium) = self.provide_unmodelled(BUSY_VOLUME, "32Mi")? else {
            return Ok(false);
        };
        let last_event = self
            .events()?
            .iter()
            .map(|event| event.seq)
            .max()
            .filter(|_| !self.is_degraded);
        let mut disk_limit = None;
        if has_slow_links {
            self.throttle_links(Some(LINK_KBITS))?;
        } else if self.site.is_thin(POOL) {
            self.site.slow_down_mapped_disks(true)?;
        } else if let Some(missing) = DiskLimit::missing() {
            skip::skipped("random operations on saturated disks", &missing);
            return Ok(false);
        } else {
            disk_limit = Some(DiskLimit::apply(&self.site.cluster, &STORAGE, DISK_IOPS)?);
        }
        let target = match medium {
            Medium::Socket { path, export } => format!(
                "--ioengine=nbd --uri=nbd+unix:///{export}?socket={}",
                path.display()
            ),
            Medium::Device(path) => format!("--ioengine=libaio --direct=1 --filename={}", path.display()),
        };
        let requests = if has_slow_links {
            "--bs=256k --iodepth=64"
        } else {
            "--bs=4k --iodepth=256"
        };
        let options = format!(
            "--name=load {target} {requests} --numjobs=2 --thread --rw=randwrite --size=16m --offset_increment=16m --time_based --runtime=1h"
        );
        let mut fio = Command::new("fio");
        fio.args(options.split(' '))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        self.overload = Some(Overload {
            client: fio.spawn().context("cannot run fio")?,
            disk_limit,
            has_slow_links,
            start: Instant::now(),
            last_event,
        });
        Ok(true)
    }

    /// Ends the overload, if there is one, and checks that it has not been taken for a failure.
    pub(super) fn end_overload(&mut self) -> anyhow::Result<bool> {
        let Some(mut overload) = self.overload.take() else {
            return Ok(false);
        };
        if overload.last_event.is_some() {
            thread::sleep(MIN_DURATION.saturating_sub(overload.start.elapsed()));
        }
        let status = overload.client.try_wait()?;
        overload.disk_limit = None;
        if overload.has_slow_links {
            self.throttle_links(None)?;
        } else {
            self.site.slow_down_mapped_disks(false)?;
        }
        if let Some(last) = overload.last_event {
            let mut events = self.events()?;
            events.retain(|event| {
                let is_concerned = match event.object.split_once('/') {
                    Some(("volume", name)) => [STEADY_VOLUME, BUSY_VOLUME].contains(&name),
                    _ => true,
                };
                event.seq > last && is_concerned && FAILURE_EVENTS.contains(&event.kind.as_str())
            });
            ensure!(events.is_empty(), "{STALLED}: load alone has caused {events:?}");
            ensure!(
                status.is_none(),
                "{STALLED}: the busy client has ended with {status:?}"
            );
        }
        Ok(true)
    }
}
