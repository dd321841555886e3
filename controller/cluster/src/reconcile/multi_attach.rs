//! Reconciliation of volumes attached on several nodes. It promotes a secondary when the primary is gone,
//! detaches secondaries on lost nodes, and forgets fenced nodes once they can no longer write.

use std::time::Duration;

use stor_catalogue::Action;
use stor_catalogue::attachment::{Attachment, ChangeSecondary, SecondaryChange};
use stor_catalogue::volume::Volume;
use stor_decisions::drbd_device;
use stor_decisions::observed::Observations;
use stor_decisions::offline_use::is_detach_abandoned;
use stor_proto::satellite::DeviceUse;

use crate::mutations::Mutation;

/// Returns the commands for volumes with secondary attachments.
pub(super) fn decide(volumes: &[Volume], observed: &Observations, leader_uptime: Duration) -> Vec<Action> {
    let verified = volumes.iter().filter(|volume| volume.is_steady());
    let mut actions = Vec::new();
    for volume in verified {
        let change = |node: &str, attachment: &Attachment, change| {
            Action::ChangeSecondary(ChangeSecondary {
                volume: volume.row.volume,
                node: node.to_owned(),
                number: attachment.number,
                change,
            })
        };
        // A lost node cannot confirm its detach.
        let lost = volume.secondaries.iter().filter(|(node, attachment)| {
            attachment.detaching && is_detach_abandoned(volume, node, observed, leader_uptime)
        });
        actions.extend(
            lost.map(|(node, attachment)| change(node, attachment, SecondaryChange::Detach { force: true })),
        );
        let fenced_revision = confirmed_fence_revision(volume, observed);
        let expired = volume
            .fenced
            .iter()
            .filter(|(_, fenced)| fenced.since <= fenced_revision);
        actions
            .extend(expired.map(|(node, fenced)| change(node, &fenced.attachment, SecondaryChange::Forget)));
        if volume.row.owner.is_none()
            && let Some((node, attachment)) = next_primary(volume, observed)
        {
            let expect = volume.row.view.epoch;
            actions.push(change(node, attachment, SecondaryChange::Promote { expect }));
        }
    }
    actions
}

/// The revision up to which fencing is confirmed: no request of a node fenced at or before it can still be
/// executed.
//= docs/dev/replication.md#H7
fn confirmed_fence_revision(volume: &Volume, observed: &Observations) -> u64 {
    let row = &volume.row;
    match &row.owner {
        Some(owner) => observed
            .engine(owner, row.volume, row.view.epoch.0)
            .map_or(0, |engine| engine.secondaries_revision),
        // The last engine shut down cleanly, so no engine is running.
        None if row.clean || Mutation::FencedNodeForgotten.is_on() => u64::MAX,
        // The last engine may keep running until another engine has started.
        None => 0,
    }
}

/// Chooses the secondary to promote. Prefers one that is not detaching, then a writable one, then one whose
/// device is open, then the oldest. Offline nodes are skipped, because they cannot start an engine and the
/// others would wait for them.
fn next_primary<'a>(volume: &'a Volume, observed: &Observations) -> Option<(&'a str, &'a Attachment)> {
    let online = volume
        .secondaries
        .iter()
        .filter(|(node, _)| observed.online(node));
    online
        .min_by_key(|(node, attachment)| {
            let is_open = drbd_device::current_use(volume, node, observed) == DeviceUse::Open;
            (
                attachment.detaching,
                attachment.read_only,
                !is_open,
                attachment.number,
            )
        })
        .map(|(node, attachment)| (node.as_str(), attachment))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::time::Instant;

    use stor_proto::satellite::EngineStatus;
    use stor_replication::ids::Epoch;

    use super::super::tests::{observations, without};
    use super::*;
    use crate::samples::volume;
    use stor_catalogue::attachment::FencedAttachment;
    use stor_catalogue::attachment::Purpose;

    fn secondary(number: u64, read_only: bool) -> Attachment {
        Attachment {
            transport: "socket".into(),
            read_only,
            purpose: Purpose::User,
            detaching: false,
            shared: true,
            number,
        }
    }

    /// The node that is promoted, if any.
    fn promoted(volume: &Volume, observed: &Observations) -> Option<String> {
        let expect = Epoch(3);
        decide(std::slice::from_ref(volume), observed, Duration::ZERO)
            .into_iter()
            .find_map(|action| match action {
                Action::ChangeSecondary(ChangeSecondary { node, change, .. })
                    if change == SecondaryChange::Promote { expect } =>
                {
                    Some(node)
                }
                _ => None,
            })
    }

    #[test]
    fn promotion_prefers_online_writable_secondary_that_stays_attached() {
        let now = Instant::now();
        let all = observations(now, Vec::new());
        let mut volume = volume();
        assert_eq!(promoted(&volume, &all), None);
        volume.secondaries = [
            ("s1".into(), secondary(7, false)),
            ("s2".into(), secondary(5, false)),
        ]
        .into();
        assert_eq!(
            promoted(&volume, &all).as_deref(),
            Some("s2"),
            "the oldest secondary is promoted"
        );
        assert_eq!(promoted(&volume, &without(now, "s2")).as_deref(), Some("s1"));
        volume.secondaries.insert("s2".into(), secondary(5, true));
        assert_eq!(
            promoted(&volume, &all).as_deref(),
            Some("s1"),
            "a read-only secondary ranks lower"
        );
        volume.secondaries.get_mut("s1").unwrap().detaching = true;
        assert_eq!(promoted(&volume, &all).as_deref(), Some("s2"));
        volume.secondaries.remove("s2");
        assert_eq!(
            promoted(&volume, &all).as_deref(),
            Some("s1"),
            "its pending writes need an engine"
        );
        assert_eq!(
            promoted(&volume, &without(now, "s1")),
            None,
            "an offline node cannot start an engine"
        );
        volume.row.owner = Some("s2".into());
        assert_eq!(promoted(&volume, &all), None);
        volume.row.owner = None;
        volume.maybe_stale = true;
        assert_eq!(promoted(&volume, &all), None);
    }

    #[test]
    fn fenced_node_is_forgotten_once_primary_confirms() {
        let engine = |epoch, confirmed_revision| EngineStatus {
            volume_id: volume().row.volume.to_string(),
            epoch,
            secondaries_revision: confirmed_revision,
            ..EngineStatus::default()
        };
        let forgotten = |volume: &Volume, engines| {
            let observed = observations(Instant::now(), engines);
            let actions = decide(std::slice::from_ref(volume), &observed, Duration::ZERO);
            let forgets = |action: &Action| match action {
                Action::ChangeSecondary(ChangeSecondary { node, change, .. }) => {
                    node == "k1" && *change == SecondaryChange::Forget
                }
                _ => false,
            };
            actions.iter().any(forgets)
        };
        let mut volume = volume();
        let was = secondary(7, false);
        volume.fenced = [(
            "k1".into(),
            FencedAttachment {
                attachment: was,
                since: 50,
            },
        )]
        .into();
        volume.row.owner = Some("s1".into());
        let epoch = volume.row.view.epoch.0;
        assert!(!forgotten(&volume, vec![]), "no engine has reported");
        assert!(
            !forgotten(&volume, vec![engine(epoch, 49)]),
            "the engine has not seen the fence"
        );
        assert!(
            !forgotten(&volume, vec![engine(epoch - 1, 50)]),
            "the report is from the previous engine"
        );
        assert!(forgotten(&volume, vec![engine(epoch, 50)]));
        volume.row.owner = None;
        volume.row.clean = false;
        volume.secondaries = [("s2".into(), secondary(8, false))].into();
        assert!(
            !forgotten(&volume, vec![]),
            "the previous engine may still be running"
        );
        volume.secondaries.clear();
        assert!(
            !forgotten(&volume, vec![]),
            "the previous engine is also unfenced when no node uses the volume"
        );
        volume.row.clean = true;
        assert!(forgotten(&volume, vec![]), "the engine shut down cleanly");
    }

    #[test]
    fn mutation_of_fence_rule_is_detected() {
        assert!(Mutation::FencedNodeForgotten.fails(fenced_node_is_forgotten_once_primary_confirms));
    }

    #[test]
    fn detaching_secondary_on_lost_node_is_force_detached() {
        let mut volume = volume();
        volume.row.owner = Some("s1".into());
        volume.secondaries = [("k1".into(), secondary(7, false))].into();
        let decide = |volume: &Volume, leader_uptime| {
            let observed = observations(Instant::now(), Vec::new());
            decide(std::slice::from_ref(volume), &observed, leader_uptime).len()
        };
        let long = Duration::from_mins(10);
        assert_eq!(decide(&volume, long), 0, "no detach was requested");
        volume.secondaries.get_mut("k1").unwrap().detaching = true;
        assert_eq!((decide(&volume, Duration::ZERO), decide(&volume, long)), (0, 1));
    }
}
