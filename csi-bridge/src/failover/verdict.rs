//! The decision whether a node is down, from the views of Kubernetes and Stor.

use std::collections::BTreeMap;
use std::time::Duration;

use stor_api::objects::NodeState;
use tokio::time::Instant;

use crate::kubernetes::nodes::Summaries;

/// Time for which Stor must report a node as offline without interruption. It lets a satellite restart or find
/// a new leader. For a dead node, it passes before Kubernetes' own 40 s or more.
const MIN_OFFLINE: Duration = Duration::from_secs(20);
/// Time that the remaining nodes have to return after an outage of most nodes.
const RECOVERY_GRACE: Duration = Duration::from_mins(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Kubernetes sees the node as ready.
    Ready,
    /// The node is ready, but offline in Stor. Its volumes may work or hang.
    Disconnected,
    /// The node has been disconnected for the unmount timeout, and most nodes work.
    Stranded,
    /// The node is not ready, but Stor does not confirm that it is down.
    Unconfirmed,
    /// The node is down, but most nodes are or recently were. The fault is probably elsewhere.
    MassOutage,
    Down,
}

impl Verdict {
    /// Whether Kubernetes sees the node as ready.
    pub(super) fn is_ready(self) -> bool {
        match self {
            Self::Ready | Self::Disconnected | Self::Stranded => true,
            Self::Unconfirmed | Self::MassOutage | Self::Down => false,
        }
    }
}

/// Stor's view of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Report {
    pub(super) state: NodeState,
    /// Changes if the node was online between two polls.
    pub(super) last_seen: Option<String>,
}

/// What this process has observed over time.
#[derive(Debug, Default)]
pub(super) struct History {
    offline: BTreeMap<String, (Report, Instant)>,
    last_mass_outage: Option<Instant>,
}

impl History {
    /// Records an observation and judges each node. `report` takes a node's name in Kubernetes. It returns `None`
    /// if the node has no satellite or Stor did not answer.
    pub(super) fn judge(
        &mut self,
        now: Instant,
        nodes: &Summaries,
        unmount_timeout: Duration,
        report: impl Fn(&str) -> Option<Report>,
    ) -> BTreeMap<String, Verdict> {
        let mut previous = std::mem::take(&mut self.offline);
        let (mut total, mut failing) = (0, 0);
        for (name, node) in nodes {
            let Some(report) = report(name).filter(|report| report.state != NodeState::New) else {
                continue;
            };
            let is_offline = report.state == NodeState::Offline;
            total += 1;
            // Either view counts, because they do not notice all nodes of one outage at the same moment.
            failing += usize::from(is_offline || node.not_ready_since.is_some());
            if is_offline {
                let unchanged = previous.remove(name).filter(|(old, _)| *old == report);
                self.offline
                    .insert(name.clone(), unchanged.unwrap_or((report, now)));
            }
        }
        if failing * 2 > total {
            self.last_mass_outage = Some(now);
        }
        let is_mass_outage = self
            .last_mass_outage
            .is_some_and(|last| now - last < RECOVERY_GRACE);
        let verdicts = nodes.iter().map(|(name, node)| {
            let offline = self.offline.get(name).map(|(_, since)| now - *since);
            let offline = offline.filter(|time| *time >= MIN_OFFLINE);
            let verdict = match (node.not_ready_since, offline) {
                (None, None) => Verdict::Ready,
                (None, Some(time)) if time < unmount_timeout || is_mass_outage => Verdict::Disconnected,
                (None, Some(_)) => Verdict::Stranded,
                (Some(_), None) => Verdict::Unconfirmed,
                (Some(_), Some(_)) if is_mass_outage => Verdict::MassOutage,
                (Some(_), Some(_)) => Verdict::Down,
            };
            (name.clone(), verdict)
        });
        verdicts.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Disconnected, Down, MassOutage, Ready, Stranded, Unconfirmed};
    use super::*;
    use crate::kubernetes::nodes::Summary;

    /// Returns the last verdict on the first node. An observation is `SECOND:NODES`, with a letter for each node:
    /// `u` is online, `d` offline, `e` offline after another report, and `x` unknown to Stor. Upper case means
    /// not ready.
    fn verdict(observations: &str) -> Verdict {
        let (mut history, start, mut last) = (History::default(), Instant::now(), Ready);
        for observation in observations.split(' ') {
            let (second, letters) = observation.split_once(':').unwrap();
            let nodes = letters.char_indices().map(|(index, letter)| {
                let not_ready_since = letter
                    .is_uppercase()
                    .then_some(k8s_openapi::jiff::Timestamp::UNIX_EPOCH);
                (
                    index.to_string(),
                    Summary {
                        not_ready_since,
                        ..Summary::default()
                    },
                )
            });
            let report = |name: &str| {
                let letter = letters.chars().nth(name.parse().unwrap())?.to_ascii_lowercase();
                (letter != 'x').then(|| Report {
                    state: if letter == 'u' {
                        NodeState::Online
                    } else {
                        NodeState::Offline
                    },
                    last_seen: Some(letter.to_string()),
                })
            };
            let now = start + Duration::from_secs(second.parse().unwrap());
            last = history.judge(now, &nodes.collect(), Duration::from_mins(5), report)["0"];
        }
        last
    }

    #[test]
    fn node_is_down_only_if_both_agree_and_most_nodes_work() {
        for (case, observations, expected) in [
            ("dead node", "0:duu 20:Duu", Down),
            ("one of two workers", "0:du 20:Du", Down),
            ("satellite restart", "0:duu 19:duu", Ready),
            ("lost Stor", "0:duu 299:duu", Disconnected),
            ("lost Stor for the unmount timeout", "0:duu 300:duu", Stranded),
            ("lost Stor twice", "0:duu 200:euu 300:euu", Disconnected),
            ("most nodes lost Stor", "0:ddu 900:ddu", Disconnected),
            ("stopped kubelet", "0:Uuu 900:Uuu", Unconfirmed),
            (
                "satellite restart without a kubelet",
                "0:Uuu 50:Duu 69:Duu",
                Unconfirmed,
            ),
            ("report between two polls", "0:Duu 20:Euu", Unconfirmed),
            ("controller outage", "0:Duu 30:Xxx 900:Xxx", Unconfirmed),
            ("new Stor leader", "0:Duu 10:Xxx 900:Duu", Unconfirmed),
            ("settled Stor leader", "0:Xxx 900:Duu 920:Duu", Down),
            ("most nodes", "0:DDu 900:DDu", MassOutage),
            (
                "most nodes, before Kubernetes notices all",
                "0:ddu 40:Ddu",
                MassOutage,
            ),
            ("most kubelets", "0:DUU 40:DUU", MassOutage),
            ("the only node with a satellite", "0:Dxx 40:Dxx", MassOutage),
            ("slow to return", "0:DDD 59:Duu", MassOutage),
            ("does not return", "0:DDD 60:Duu", Down),
        ] {
            assert_eq!(verdict(observations), expected, "{case}");
        }
    }
}
