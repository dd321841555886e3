//! The leader's record of machines that were rejected because another machine runs as the same node.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use stor_host::lock;

/// A duplicate dials at least twice a second. After this silence it is no longer reported.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// After this silence a duplicate is forgotten.
const RETENTION: Duration = Duration::from_mins(10);
/// A node that still reports this long after a machine first tried to join under its name is another machine.
const MIN_OVERLAP: Duration = Duration::from_secs(5);
/// Maximum number of duplicates recorded for one node.
const MAX_PER_NODE: usize = 4;

/// The attributes that distinguish satellites with the same certificate. A machine restored from a memory
/// snapshot may be identical to its original.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Machine {
    /// The source address of its connection.
    pub source: Option<IpAddr>,
    /// `host:port` of its replica server.
    pub data_address: Option<String>,
    /// The kernel's boot id.
    pub boot_id: String,
    /// The id of the satellite process. For a machine that has not joined, that of its key.
    pub process: String,
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the machine")?;
        if let Some(source) = self.source {
            write!(f, " at {source}")?;
        }
        if self.boot_id.is_empty() && self.data_address.is_none() {
            return Ok(());
        }
        // These strings come from the node, so they are escaped.
        write!(f, " (boot id {}", self.boot_id.escape_debug())?;
        if let Some(address) = &self.data_address {
            write!(f, ", replica server {}", address.escape_debug())?;
        }
        f.write_str(")")
    }
}

/// The machines that currently claim to be one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Conflict {
    /// The node name.
    pub node: String,
    /// The machine that this leader admitted last, if any.
    pub admitted: Option<Machine>,
    /// The machines that are rejected.
    pub rejected: Vec<Machine>,
}

#[derive(Debug)]
struct Rejection {
    machine: Machine,
    first: Instant,
    last: Instant,
    /// Whether the machine was rejected more than once. A single rejection may be caused by a delayed hello
    /// of the admitted satellite.
    repeated: bool,
}

#[derive(Debug, Default)]
struct Claims {
    admitted: Option<Machine>,
    rejections: Vec<Rejection>,
    /// The node has joined with a new key, and no machine was admitted since.
    enrolled: bool,
}

/// Admitted and rejected machines by node.
#[derive(Debug, Default)]
pub struct Duplicates(Mutex<BTreeMap<String, Claims>>);

impl Duplicates {
    /// Records the machine that has the node's session.
    pub fn admit(&self, node: &str, machine: Machine) {
        let mut all = lock(&self.0);
        let claims = all.entry(node.to_owned()).or_default();
        (claims.admitted, claims.enrolled) = (Some(machine), false);
    }

    /// Records that a machine was rejected as a duplicate.
    pub fn reject(&self, node: &str, machine: &Machine, now: Instant) {
        let mut all = lock(&self.0);
        let rejections = &mut all.entry(node.to_owned()).or_default().rejections;
        let earlier = rejections.iter().find(|one| one.machine == *machine);
        let repeated = earlier.is_some();
        let first = earlier.and_then(|one| one.rejected_since(now)).unwrap_or(now);
        rejections.retain(|one| one.machine != *machine);
        if rejections.len() >= MAX_PER_NODE {
            rejections.remove(0);
        }
        rejections.push(Rejection {
            machine: machine.clone(),
            first,
            last: now,
            repeated,
        });
    }

    /// Whether the node has reported, most recently at `last_report`, while `machine` was already being rejected.
    /// Such a machine is no successor, and must not take over during a restart of the node.
    pub fn ran_beside(&self, node: &str, machine: &Machine, last_report: Instant, now: Instant) -> bool {
        let all = lock(&self.0);
        let mut rejections = all.get(node).into_iter().flat_map(|claims| &claims.rejections);
        let since = rejections
            .find(|one| one.machine == *machine)
            .and_then(|one| one.rejected_since(now));
        since.is_some_and(|since| last_report > since + MIN_OVERLAP)
    }

    /// Records that the node has joined with a new key. The machine that has this key is the operator's choice.
    pub fn enroll(&self, node: &str) {
        let claims = Claims {
            enrolled: true,
            ..Claims::default()
        };
        lock(&self.0).insert(node.to_owned(), claims);
    }

    /// Whether the node has joined with a new key and has not opened a session with it yet.
    pub fn is_newly_enrolled(&self, node: &str) -> bool {
        lock(&self.0).get(node).is_some_and(|claims| claims.enrolled)
    }

    pub(super) fn conflicts(&self, now: Instant) -> Vec<Conflict> {
        let conflict = |(node, claims): (&String, &Claims)| {
            let rejected: Vec<_> = claims.recent(REPORT_TIMEOUT, now).cloned().collect();
            (!rejected.is_empty()).then(|| Conflict {
                node: node.clone(),
                admitted: claims.admitted.clone(),
                rejected,
            })
        };
        lock(&self.0).iter().filter_map(conflict).collect()
    }

    pub(super) fn forget(&self, node: &str) {
        lock(&self.0).remove(node);
    }

    pub(super) fn clear(&self) {
        lock(&self.0).clear();
    }
}

impl Rejection {
    /// The time of the first rejection, unless the machine is forgotten.
    fn rejected_since(&self, now: Instant) -> Option<Instant> {
        (now.saturating_duration_since(self.last) < RETENTION).then_some(self.first)
    }
}

impl Claims {
    fn recent(&self, within: Duration, now: Instant) -> impl Iterator<Item = &Machine> {
        let is_recent =
            move |one: &&Rejection| one.repeated && now.saturating_duration_since(one.last) < within;
        self.rejections.iter().filter(is_recent).map(|one| &one.machine)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(boot: usize) -> Machine {
        Machine {
            boot_id: boot.to_string(),
            ..Machine::default()
        }
    }

    #[test]
    fn duplicate_is_reported_from_second_rejection_until_silent() {
        let (duplicates, now) = (Duplicates::default(), Instant::now());
        duplicates.admit("s1", machine(0));
        duplicates.reject("s1", &machine(1), now);
        assert_eq!(duplicates.conflicts(now), []);
        duplicates.reject("s1", &machine(1), now);
        assert_eq!(duplicates.conflicts(now)[0].rejected, [machine(1)]);
        assert_eq!(duplicates.conflicts(now + REPORT_TIMEOUT), []);
    }

    #[test]
    fn machine_is_no_successor_once_the_node_has_outlived_its_first_attempt() {
        let (duplicates, start) = (Duplicates::default(), Instant::now());
        let later = start + 2 * MIN_OVERLAP;
        duplicates.reject("w", &machine(1), start);
        duplicates.reject("w", &machine(1), later);
        assert!(!duplicates.ran_beside("w", &machine(1), start, later));
        assert!(duplicates.ran_beside("w", &machine(1), later, later));
        assert!(!duplicates.ran_beside("w", &machine(2), later, later));
        assert!(!duplicates.ran_beside("w", &machine(1), later, later + RETENTION));
    }

    #[test]
    fn identical_duplicate_keeps_original_admitted_and_record_bounded() {
        let (duplicates, now) = (Duplicates::default(), Instant::now());
        duplicates.admit("s1", machine(0));
        for boot in (0..100).rev() {
            duplicates.reject("s1", &machine(boot), now);
            duplicates.reject("s1", &machine(boot), now);
        }
        assert_eq!(duplicates.conflicts(now)[0].admitted, Some(machine(0)));
        assert_eq!(duplicates.conflicts(now)[0].rejected.len(), MAX_PER_NODE);
    }
}
