//! Switchover of a multi-attached volume to a node that has its device open.
//!
//! After a live migration the old node remains an idle primary. All I/O is forwarded through it, and stops if it
//! fails. The leader therefore detaches it, lets [`super::multi_attach`] promote an open secondary, and attaches
//! the old node again so that it keeps a device. Only volumes with a DRBD name take part.
//!
//! The reports select the volumes, so a pass reads no row unless a secondary is open while its primary is idle or
//! offline.
//! The state is in memory only: after a leader change the delay starts again, and an old primary stays detached.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use stor_catalogue::Action;
use stor_catalogue::attachment::{Attach, Attachment, Detach, Purpose};
use stor_catalogue::volume::{self, Volume};
use stor_decisions::drbd_device::{self, current_use, last_use};
use stor_decisions::observed::{NodeReport, Observations};
use stor_decisions::offline_use::{self, OfflineUse};
use stor_proto::satellite::DeviceUse;
use stor_replication::ids::{Epoch, VolumeId};

use super::{MAX_PROPOSALS_PER_PASS, Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError, ids};

/// How long the primary must be idle and one secondary open. udev and similar tools open a device only briefly.
const SWITCHOVER_DELAY: Duration = Duration::from_secs(5);
/// An old primary is not attached again if its switchover takes longer than this.
const REATTACH_TIMEOUT: Duration = Duration::from_mins(1);

/// The state that the leader keeps between passes.
#[derive(Debug, Default)]
pub(super) struct Switchovers {
    /// Since when a secondary has been open while the primary was idle, by volume, epoch and attachment number.
    open_since: BTreeMap<(VolumeId, Epoch, u64), Instant>,
    old_primaries: BTreeMap<VolumeId, OldPrimary>,
}

/// A primary that the leader has detached and intends to attach again.
#[derive(Debug)]
struct OldPrimary {
    node: String,
    attachment: Attachment,
    epoch: Epoch,
    detached: Instant,
}

/// What to do with an [`OldPrimary`].
enum Step {
    Wait,
    Attach,
    Forget,
}

impl Task for Switchovers {
    fn name(&self) -> &'static str {
        "switchovers"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Change
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(self.reconcile(cluster))
    }
}

impl Switchovers {
    /// Returns the commands for one pass.
    async fn reconcile(&mut self, cluster: &Cluster) -> Result<Vec<Action>, ClusterError> {
        let mut detaches = cluster.user_detaches.lock().await;
        self.cancel(take(&mut *detaches));
        let observed = cluster.observed.snapshot();
        let candidates = ids(self.candidates(&observed));
        let volumes = if candidates.is_empty() {
            Vec::new()
        } else {
            volume::volumes(cluster.local_read_view().await?.rows(), &candidates).await?
        };
        let mut actions = self.decide(&volumes, &observed, cluster.time_as_leader(), Instant::now());
        // The driver would propose these without the lock, when a user's detach may have found nothing to do.
        let attaches: Vec<_> = actions
            .extract_if(.., |action| matches!(action, Action::Attach(_)))
            .collect();
        for reply in join_all(attaches.into_iter().map(|attach| cluster.propose(attach))).await {
            if let Err(rejected) = reply? {
                tracing::debug!(%rejected, "an old primary stays detached");
            }
        }
        Ok(actions)
    }

    /// Leaves these nodes detached, if they are old primaries.
    fn cancel(&mut self, detaches: BTreeSet<(VolumeId, String)>) {
        for (volume, node) in detaches {
            if self
                .old_primaries
                .get(&volume)
                .is_some_and(|old| old.node == node)
            {
                self.old_primaries.remove(&volume);
            }
        }
    }

    /// The volumes whose rows [`Self::decide`] needs.
    fn candidates(&self, observed: &Observations) -> BTreeSet<VolumeId> {
        let online = || observed.nodes().filter(|(node, _)| observed.online(node));
        let open = online().flat_map(|(_, report)| report.open_secondaries.iter());
        let is_busy_primary = |report: &NodeReport, volume| {
            let engine = report.engines.get(volume);
            engine.is_some_and(|engine| engine.attachment == 0 && engine.device_use() != DeviceUse::Idle)
        };
        open.filter(|volume| !online().any(|(_, report)| is_busy_primary(report, *volume)))
            .chain(self.old_primaries.keys())
            .copied()
            .collect()
    }

    /// Decides without I/O. All state of a volume that is not in `volumes` is dropped.
    fn decide(
        &mut self,
        volumes: &[Volume],
        observed: &Observations,
        leader_uptime: Duration,
        now: Instant,
    ) -> Vec<Action> {
        let mut earlier = take(self);
        let mut actions = Vec::new();
        for volume in volumes.iter().filter(|volume| takes_part(volume)) {
            let (id, epoch) = (volume.row.volume, volume.row.view.epoch);
            let has_room = actions.len() < MAX_PROPOSALS_PER_PASS;
            if let Some(old) = earlier.old_primaries.remove(&id) {
                match old.next_step(volume, observed, now) {
                    Step::Attach if has_room => {
                        actions.push(old.attach(id));
                        continue;
                    }
                    Step::Attach | Step::Wait => {
                        self.old_primaries.insert(id, old);
                        continue;
                    }
                    Step::Forget => {}
                }
            }
            let Some((node, attachment)) = idle_primary(volume, observed) else {
                continue;
            };
            let mut is_due = false;
            for (secondary, open) in &volume.secondaries {
                if current_use(volume, secondary, observed) != DeviceUse::Open {
                    continue;
                }
                // Every open secondary waits for a lost primary. `lost_owners` completes the detach.
                is_due |= observed.is_lost(node, leader_uptime);
                if observed.online(node) && !open.read_only && !open.detaching {
                    let key = (id, epoch, open.number);
                    let since = earlier.open_since.get(&key).copied().unwrap_or(now);
                    self.open_since.insert(key, since);
                    is_due |= now.saturating_duration_since(since) >= SWITCHOVER_DELAY;
                }
            }
            if is_due && has_room {
                tracing::info!(
                    volume = volume.name,
                    node,
                    "detaching an idle primary for an open secondary"
                );
                actions.push(Action::Detach(Detach {
                    volume: id,
                    expect: epoch,
                    force: false,
                }));
                if observed.online(node) {
                    let old = OldPrimary {
                        node: node.to_owned(),
                        attachment: attachment.clone(),
                        epoch,
                        detached: now,
                    };
                    self.old_primaries.insert(id, old);
                }
            }
        }
        actions
    }
}

fn takes_part(volume: &Volume) -> bool {
    volume.is_steady() && drbd_device::name(volume).is_some()
}

/// The primary, if it is not detaching, and its device was idle in its last report or its engine is gone.
fn idle_primary<'a>(volume: &'a Volume, observed: &Observations) -> Option<(&'a str, &'a Attachment)> {
    let (node, attachment) = volume.row.owner.as_deref().zip(volume.attachment.as_ref())?;
    let is_idle = last_use(volume, node, observed) == DeviceUse::Idle
        || offline_use::of(volume, node, observed) == Some(OfflineUse::Unused);
    (!attachment.detaching && is_idle).then_some((node, attachment))
}

impl OldPrimary {
    fn next_step(&self, volume: &Volume, observed: &Observations, now: Instant) -> Step {
        if now.saturating_duration_since(self.detached) >= REATTACH_TIMEOUT
            || !observed.online(&self.node)
            || volume.secondaries.contains_key(&self.node)
        {
            return Step::Forget;
        }
        match volume.row.owner.as_ref().zip(volume.attachment.as_ref()) {
            // A secondary is about to be promoted.
            None if !volume.secondaries.is_empty() => Step::Wait,
            Some((node, primary)) if *node == self.node => {
                let is_ours = primary.detaching && primary.number == self.attachment.number;
                if is_ours && !volume.secondaries.is_empty() {
                    Step::Wait
                } else {
                    Step::Forget
                }
            }
            Some((_, primary)) if primary.purpose == Purpose::User && primary.shared => {
                if primary.detaching || volume.fenced.contains_key(&self.node) {
                    Step::Wait
                } else {
                    Step::Attach
                }
            }
            None | Some(_) => Step::Forget,
        }
    }

    /// The command that adds the node as a secondary. It cannot make the node the primary, even if the others
    /// have detached when it is applied: only that path compares the epoch, and the promotion has raised it.
    fn attach(self, volume: VolumeId) -> Action {
        Action::Attach(Attach {
            volume,
            node: self.node,
            expect: self.epoch,
            force: false,
            transport: self.attachment.transport,
            read_only: self.attachment.read_only,
            purpose: Purpose::User,
            shared: true,
            // Leaves a blank volume blank.
            formats: true,
            max_volumes: None,
        })
    }
}
