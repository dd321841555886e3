//! Volumes on several nodes: who serves one when its owner has gone, guests whose nodes are lost, and when those that were cut off
//! can't write any more.

use std::time::Duration;

use stor_catalogue::Action;
use stor_catalogue::command::GuestChange;
use stor_catalogue::row::{Attachment, Volume, VolumePhase};

use crate::mutations::Defect;
use crate::observed::Observations;

/// What is to be done for volumes with guests.
pub(super) fn decide(volumes: &[Volume], seen: &Observations, led: Duration) -> Vec<Action> {
    let known = volumes
        .iter()
        .filter(|volume| !volume.doubt && volume.phase == VolumePhase::Available);
    let mut actions = Vec::new();
    for volume in known {
        let change = |node: &str, is: &Attachment, change| Action::ChangeGuest {
            volume: volume.row.volume,
            node: node.to_owned(),
            number: is.number,
            change,
        };
        // Nobody can ask them any more.
        let lost = volume
            .guests
            .iter()
            .filter(|(node, is)| is.detaching && seen.lost(node, led));
        actions.extend(lost.map(|(node, is)| change(node, is, GuestChange::Detach { force: true })));
        let served = served_for(volume, seen);
        let over = volume.cut_off.iter().filter(|(_, cut)| cut.since <= served);
        actions.extend(over.map(|(node, cut)| change(node, &cut.was, GuestChange::Forget)));
        if volume.row.owner.is_none()
            && let Some((node, is)) = next(volume, seen)
        {
            let expect = volume.row.view.epoch;
            actions.push(change(node, is, GuestChange::Succeed { expect }));
        }
    }
    actions
}

/// Up to which revision it is sure that nobody's I/O is done but that of those who have the volume.
//= docs/replication.md#H7
fn served_for(volume: &Volume, seen: &Observations) -> u64 {
    let row = &volume.row;
    match &row.owner {
        Some(owner) => seen
            .engine(owner, row.volume, row.view.epoch.0)
            .map_or(0, |engine| engine.guests_of),
        // The last engine ended in order: there is none.
        None if row.clean || Defect::CutOffForgotten.is_on() => u64::MAX,
        // It may go on until another one has begun.
        None => 0,
    }
}

/// The guest that takes the owner's place: one that stays before one that is about to go, who writes before who only reads,
/// the oldest. One that is not connected could not begin, and the others would wait for it: so the first that is.
fn next<'a>(volume: &'a Volume, seen: &Observations) -> Option<(&'a str, &'a Attachment)> {
    let there = volume.guests.iter().filter(|(node, _)| seen.online(node));
    there
        .min_by_key(|(_, is)| (is.detaching, is.read_only, is.number))
        .map(|(node, is)| (node.as_str(), is))
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::time::Instant;

    use stor_proto::satellite::EngineStatus;
    use stor_replication::ids::Epoch;

    use super::super::tests::{seen, volume, without};
    use super::*;
    use stor_catalogue::command::Purpose;
    use stor_catalogue::row::CutOff;

    fn guest(number: u64, read_only: bool) -> Attachment {
        Attachment {
            transport: "socket".into(),
            read_only,
            purpose: Purpose::User,
            detaching: false,
            shared: true,
            number,
        }
    }

    /// Who has it next.
    fn next(volume: &Volume, seen: &Observations) -> Option<String> {
        let expect = Epoch(3);
        decide(std::slice::from_ref(volume), seen, Duration::ZERO)
            .into_iter()
            .find_map(|action| match action {
                Action::ChangeGuest { node, change, .. } if change == GuestChange::Succeed { expect } => {
                    Some(node)
                }
                _ => None,
            })
    }

    #[test]
    fn the_next_is_there_and_writes_and_stays() {
        let now = Instant::now();
        let all = seen(now, Vec::new());
        let mut volume = volume();
        assert_eq!(next(&volume, &all), None);
        volume.guests = [("s1".into(), guest(7, false)), ("s2".into(), guest(5, false))].into();
        assert_eq!(next(&volume, &all).as_deref(), Some("s2"), "the oldest");
        assert_eq!(next(&volume, &without(now, "s2")).as_deref(), Some("s1"));
        volume.guests.insert("s2".into(), guest(5, true));
        assert_eq!(
            next(&volume, &all).as_deref(),
            Some("s1"),
            "who only reads comes later"
        );
        volume.guests.get_mut("s1").unwrap().detaching = true;
        assert_eq!(next(&volume, &all).as_deref(), Some("s2"));
        volume.guests.remove("s2");
        assert_eq!(
            next(&volume, &all).as_deref(),
            Some("s1"),
            "what it has not written yet needs an engine"
        );
        assert_eq!(next(&volume, &without(now, "s1")), None, "it could not begin");
        volume.row.owner = Some("s2".into());
        assert_eq!(next(&volume, &all), None);
        volume.row.owner = None;
        volume.doubt = true;
        assert_eq!(next(&volume, &all), None);
    }

    #[test]
    fn who_was_cut_off_is_forgotten_when_whoever_serves_knows() {
        let engine = |epoch, guests_of| EngineStatus {
            volume_id: volume().row.volume.to_string(),
            epoch,
            guests_of,
            ..EngineStatus::default()
        };
        let forgotten = |volume: &Volume, engines| {
            let seen = seen(Instant::now(), engines);
            let actions = decide(std::slice::from_ref(volume), &seen, Duration::ZERO);
            let forgets = |action: &Action| match action {
                Action::ChangeGuest { node, change, .. } => node == "k1" && *change == GuestChange::Forget,
                _ => false,
            };
            actions.iter().any(forgets)
        };
        let mut volume = volume();
        let was = guest(7, false);
        volume.cut_off = [("k1".into(), CutOff { was, since: 50 })].into();
        volume.row.owner = Some("s1".into());
        let epoch = volume.row.view.epoch.0;
        assert!(!forgotten(&volume, vec![]), "nobody knows");
        assert!(!forgotten(&volume, vec![engine(epoch, 49)]), "it has not heard");
        assert!(
            !forgotten(&volume, vec![engine(epoch - 1, 50)]),
            "the engine before"
        );
        assert!(forgotten(&volume, vec![engine(epoch, 50)]));
        volume.row.owner = None;
        volume.row.clean = false;
        volume.guests = [("s2".into(), guest(8, false))].into();
        assert!(!forgotten(&volume, vec![]), "the engine before may go on");
        volume.guests.clear();
        assert!(
            !forgotten(&volume, vec![]),
            "nor is it fenced when nobody wants the volume"
        );
        volume.row.clean = true;
        assert!(forgotten(&volume, vec![]), "it ended in order");
    }

    #[test]
    fn without_the_rule_a_test_fails() {
        assert!(Defect::CutOffForgotten.fails(who_was_cut_off_is_forgotten_when_whoever_serves_knows));
    }

    #[test]
    fn one_that_can_not_be_asked_is_taken_for_gone() {
        let mut volume = volume();
        volume.row.owner = Some("s1".into());
        volume.guests = [("k1".into(), guest(7, false))].into();
        let decide = |volume: &Volume, led| {
            let seen = seen(Instant::now(), Vec::new());
            decide(std::slice::from_ref(volume), &seen, led).len()
        };
        let long = Duration::from_mins(10);
        assert_eq!(decide(&volume, long), 0, "nobody wants it detached");
        volume.guests.get_mut("k1").unwrap().detaching = true;
        assert_eq!((decide(&volume, Duration::ZERO), decide(&volume, long)), (0, 1));
    }
}
