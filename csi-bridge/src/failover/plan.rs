//! The next step in the failover of one node, as a pure function of what Kubernetes and Stor report.

use std::collections::{BTreeMap, BTreeSet};

use super::verdict::Verdict;
use super::workload::{Exclusion, Workload};

/// The state of one node.
#[derive(Debug)]
pub(super) struct Facts {
    pub(super) verdict: Verdict,
    /// Its Node object is gone.
    pub(super) is_deleted: bool,
    /// Its pods that have Stor volumes.
    pub(super) workloads: Vec<Workload>,
    /// Pods whose volumes an earlier step may have fenced.
    pub(super) marked: BTreeSet<String>,
    /// Volumes that Kubernetes keeps on the node until its kubelet has unmounted them.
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
    /// Pods to delete gracefully, because their volumes may be dead when their kubelet runs.
    pub(super) restart: BTreeSet<String>,
    pub(super) excluded: BTreeMap<String, Exclusion>,
    /// Pods to tell that their node has lost Stor.
    pub(super) warn: BTreeSet<String>,
}

pub(super) fn decide(facts: &Facts) -> Plan {
    let uids = facts.workloads.iter().map(|pod| pod.uid.clone());
    let mut plan = Plan {
        marked: uids.clone().filter(|uid| facts.marked.contains(uid)).collect(),
        ..Plan::default()
    };
    match facts.verdict {
        Verdict::Ready => plan.restart.clone_from(&plan.marked),
        Verdict::Disconnected | Verdict::Stranded => {
            plan.restart.clone_from(&plan.marked);
            plan.warn = uids.collect();
            if facts.verdict == Verdict::Stranded {
                evacuate(facts, &mut plan, |pod| match &pod.exclusion {
                    _ if !pod.is_stuck => Some(Exclusion::NotStuck),
                    // Someone has deleted the pod, so it need not come back.
                    Some(Exclusion::NoOwner | Exclusion::BoundToNode) => None,
                    other => other.clone(),
                });
                plan.excluded.retain(|_, reason| *reason != Exclusion::NotStuck);
            }
        }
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
            let kept = evacuate(facts, &mut plan, |pod| pod.exclusion.clone());
            // No kubelet will finish unmounting the volumes whose pods are gone.
            plan.fence.extend(&(&facts.in_use - &kept) - &facts.detached);
        }
    }
    if facts.is_deleted {
        // No Node can store the marks. If the kubelet registers again, it stops the pods that are deleted.
        plan.restart = &plan.marked - &plan.evict;
        // Kubernetes would attach the volume of a pod that still exists again.
        plan.release
            .retain(|volume| facts.workloads.iter().all(|pod| !pod.volumes.contains(volume)));
    }
    plan
}

/// Says why a pod stays on its node.
type Rule = fn(&Workload) -> Option<Exclusion>;

/// Plans the departure of all pods that need not stay. Returns the volumes of the others.
fn evacuate(facts: &Facts, plan: &mut Plan, stays: Rule) -> BTreeSet<String> {
    let kept = exclude(&facts.workloads, stays, &mut plan.excluded);
    plan.release = &(&facts.in_use - &kept) & &facts.detached;
    for pod in facts
        .workloads
        .iter()
        .filter(|pod| !plan.excluded.contains_key(&pod.uid))
    {
        plan.marked.insert(pod.uid.clone());
        plan.fence.extend(&pod.volumes - &facts.detached);
        if pod.volumes.is_subset(&facts.detached) {
            plan.evict.insert(pod.uid.clone());
        }
    }
    kept
}

/// Finds the pods that stay, and returns their volumes. A fence affects all users of a volume on the node, so
/// an exclusion spreads along shared volumes.
fn exclude(
    workloads: &[Workload],
    stays: Rule,
    excluded: &mut BTreeMap<String, Exclusion>,
) -> BTreeSet<String> {
    let mut kept = BTreeSet::new();
    loop {
        let before = excluded.len();
        for pod in workloads {
            let shared = pod.volumes.intersection(&kept).next().cloned();
            if let Some(exclusion) = stays(pod).or(shared.map(Exclusion::SharedVolume)) {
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
    use super::Verdict::{Disconnected, Down, MassOutage, Ready, Stranded, Unconfirmed};
    use super::*;

    /// Pods are digits and volumes letters. `1ab` is a pod with two volumes; `!` excludes it, and `*` marks it.
    /// With `?` it has no owner, and with `~` it is stuck. The kubelet uses `a` and `b`. `-` deletes the Node.
    fn step(verdict: Verdict, pods: &str, detached: &str) -> String {
        let volumes = |text: &str| text.matches(char::is_alphabetic).map(str::to_owned).collect();
        let workloads = pods.trim_matches('-').split_whitespace().map(|pod| Workload {
            uid: pod[..1].to_owned(),
            volumes: volumes(pod),
            exclusion: pod
                .contains('!')
                .then_some(Exclusion::OptedOut)
                .or(pod.contains('?').then_some(Exclusion::NoOwner)),
            is_stuck: pod.contains('~'),
        });
        let marked = pods
            .split(' ')
            .filter(|pod| pod.contains('*'))
            .map(|pod| &pod[..1]);
        let plan = decide(&Facts {
            verdict,
            is_deleted: pods.ends_with('-'),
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
            ("warn", plan.warn),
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
    fn node_without_stor_loses_only_pods_that_are_stuck() {
        for (verdict, pods, detached, expected) in [
            (Disconnected, "1a~ 2b*", "", "mark 2, restart 2, warn 12"),
            (Stranded, "1a", "", "warn 1"),
            (Stranded, "1a~ 2b", "", "mark 1, fence a, warn 12"),
            (Stranded, "1a~?", "a", "mark 1, release a, evict 1, warn 1"),
            (Stranded, "1a~ 2a 3b~!", "", "keep 13, warn 123"),
            (Stranded, "", "a", "release a"),
        ] {
            assert_eq!(step(verdict, pods, detached), expected, "{verdict:?} {pods}");
        }
    }

    #[test]
    fn deleted_node_releases_a_volume_after_its_fence_and_its_pods() {
        for (pods, detached, expected) in [
            ("1a-", "", "mark 1, fence ab, restart 1"),
            ("1a-", "ab", "mark 1, release b, evict 1"),
            ("-", "a", "fence b, release a"),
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
