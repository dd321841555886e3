//! The next step in the failover of one node, as a pure function of what Kubernetes and Stor report.

use std::collections::{BTreeMap, BTreeSet};

use super::verdict::Verdict;
use super::workload::{Exclusion, Workload};

/// The state of one node.
#[derive(Debug)]
pub(super) struct Facts {
    pub(super) verdict: Verdict,
    /// Its pods that have Stor volumes.
    pub(super) workloads: Vec<Workload>,
    /// Pods whose volumes an earlier step may have fenced.
    pub(super) marked: BTreeSet<String>,
    /// Volumes that the kubelet last reported as in use.
    pub(super) in_use: BTreeSet<String>,
    /// Volumes to which, as Stor confirms, the node cannot write.
    pub(super) detached: BTreeSet<String>,
}

/// What to do now. Pods are named by UID.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// The new [`Facts::marked`]. It must be stored before any volume is fenced.
    pub(super) marked: BTreeSet<String>,
    /// Volumes to detach by force.
    pub(super) fence: BTreeSet<String>,
    /// Volumes to remove from [`Facts::in_use`].
    pub(super) release: BTreeSet<String>,
    /// Pods to delete without waiting for their kubelet.
    pub(super) evict: BTreeSet<String>,
    /// Pods to delete gracefully, because their node has returned and their volumes may be dead.
    pub(super) restart: BTreeSet<String>,
    pub(super) excluded: BTreeMap<String, Exclusion>,
}

pub(super) fn decide(facts: &Facts) -> Plan {
    let uids = facts.workloads.iter().map(|pod| pod.uid.clone());
    let mut plan = Plan {
        marked: uids.filter(|uid| facts.marked.contains(uid)).collect(),
        ..Plan::default()
    };
    match facts.verdict {
        Verdict::Ready => plan.restart.clone_from(&plan.marked),
        Verdict::Unconfirmed | Verdict::MassOutage => {
            // Nothing more is fenced, but a pod that has lost all its volumes gains nothing from waiting.
            let lost =
                |pod: &Workload| facts.marked.contains(&pod.uid) && pod.volumes.is_subset(&facts.detached);
            for pod in facts.workloads.iter().filter(|pod| lost(pod)) {
                plan.evict.insert(pod.uid.clone());
                plan.release.extend(&pod.volumes & &facts.in_use);
            }
        }
        Verdict::Down => {
            let kept = exclude(&facts.workloads, &mut plan.excluded);
            let mut leaving = &facts.in_use - &kept;
            plan.release = &leaving & &facts.detached;
            for pod in facts
                .workloads
                .iter()
                .filter(|pod| !plan.excluded.contains_key(&pod.uid))
            {
                leaving.extend(pod.volumes.iter().cloned());
                plan.marked.insert(pod.uid.clone());
                if pod.volumes.is_subset(&facts.detached) {
                    plan.evict.insert(pod.uid.clone());
                }
            }
            plan.fence = &leaving - &facts.detached;
        }
    }
    plan
}

/// Finds the pods that stay, and returns their volumes. A fence affects all users of a volume on the node, so
/// an exclusion spreads along shared volumes.
fn exclude(workloads: &[Workload], excluded: &mut BTreeMap<String, Exclusion>) -> BTreeSet<String> {
    let mut kept = BTreeSet::new();
    loop {
        let before = excluded.len();
        for pod in workloads {
            let shared = pod.volumes.intersection(&kept).next().cloned();
            if let Some(exclusion) = pod.exclusion.clone().or(shared.map(Exclusion::SharedVolume)) {
                excluded.entry(pod.uid.clone()).or_insert(exclusion);
                kept.extend(pod.volumes.iter().cloned());
            }
        }
        if excluded.len() == before {
            return kept;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Down, MassOutage, Ready, Unconfirmed};
    use super::*;

    /// Pods are digits and volumes letters. `1ab` is a pod with two volumes; `!` excludes it, and `*` marks it.
    /// The kubelet uses `a` and `b`.
    fn step(verdict: Verdict, pods: &str, detached: &str) -> String {
        let volumes = |text: &str| text.matches(char::is_alphabetic).map(str::to_owned).collect();
        let workloads = pods.split_whitespace().map(|pod| Workload {
            uid: pod[..1].to_owned(),
            volumes: volumes(pod),
            exclusion: pod.contains('!').then_some(Exclusion::OptedOut),
        });
        let marked = pods
            .split(' ')
            .filter(|pod| pod.contains('*'))
            .map(|pod| &pod[..1]);
        let plan = decide(&Facts {
            verdict,
            workloads: workloads.collect(),
            marked: marked.chain(["deleted"]).map(str::to_owned).collect(),
            in_use: volumes("ab"),
            detached: volumes(detached),
        });
        let parts = [
            ("mark", plan.marked),
            ("fence", plan.fence),
            ("release", plan.release),
            ("evict", plan.evict),
            ("restart", plan.restart),
            ("keep", plan.excluded.into_keys().collect()),
        ];
        let parts = parts.into_iter().filter(|(_, names)| !names.is_empty());
        let parts =
            parts.map(|(action, names)| format!("{action} {}", names.into_iter().collect::<String>()));
        parts.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn pod_is_evicted_only_after_all_its_volumes_are_fenced() {
        for (pods, detached, expected) in [
            ("1ab", "", "mark 1, fence ab"),
            ("1abc", "", "mark 1, fence abc"),
            ("1ab*", "a", "mark 1, fence b, release a"),
            ("1ab*", "ab", "mark 1, release ab, evict 1"),
            ("1a* 2b*", "a", "mark 12, fence b, release a, evict 1"),
            ("", "a", "fence b, release a"),
        ] {
            assert_eq!(step(Down, pods, detached), expected, "{pods}");
        }
    }

    #[test]
    fn volumes_of_excluded_pods_are_never_fenced() {
        for (pods, detached, expected) in [
            ("1a! 2b", "", "mark 2, fence b, keep 1"),
            ("1ab!", "ab", "keep 1"),
            ("1a 2ab 3b! 4c", "", "mark 4, fence c, keep 123"),
        ] {
            assert_eq!(step(Down, pods, detached), expected, "{pods}");
        }
    }

    #[test]
    fn interrupted_failover_ends_without_another_fence() {
        for (verdict, pods, detached, expected) in [
            (Ready, "1a* 2b", "a", "mark 1, restart 1"),
            (Ready, "2ab", "ab", ""),
            (Unconfirmed, "1ab*", "a", "mark 1"),
            (Unconfirmed, "1a* 2b", "ab", "mark 1, release a, evict 1"),
            (MassOutage, "1a 2b", "a", ""),
        ] {
            assert_eq!(step(verdict, pods, detached), expected, "{verdict:?} {pods}");
        }
    }
}
