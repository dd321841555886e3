//! Adoption: reconstructs a volume's catalogue row from the metadata of its replicas.
//!
//! The highest view stored by a member of its own in-sync set decides. Every member of that set has every
//! acknowledged write: a set shrinks permanently only after a remaining member has stored the change, and a
//! new member receives writes before it counts. The only remaining risk is a higher view on a node that has
//! not reported.
//!
//! A joining replica stores its membership before the catalogue is asked to add it. If it crashes in between,
//! the others continue without it under the same membership version. Among replicas with the same membership
//! version, the smallest set therefore decides, because all of them agree on it.
//!
//! A member of that set may still have a rolled-back disk. It counts as in sync only if neither its epoch nor
//! its milestone is behind the newest member. A member that was only about to catch up then gets an
//! unnecessary resync, which loses no data.

mod explain;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use stor_api::name::TransportKind;
use stor_catalogue::attachment::Purpose;
use stor_catalogue::recovery::{AdoptedOwner, AdoptedReplica, Adoption};
use stor_catalogue::volume::{Volume, VolumeFormat};
use stor_proto::satellite::{ReplicaState, Stored};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, ReplicaId, View, VolumeId};
use stor_replication::volume_row::MAX_REPLICAS;

use self::explain::{risks, steps};
use super::stale_catalogue::{Findings, FoundReplica};

/// The plan for an adoption.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AdoptionPlan {
    /// The command to propose.
    pub adoption: Adoption,
    /// The findings and the planned changes, one line each.
    pub steps: Vec<String>,
    /// The reasons why the adoption may lose data, one line each. Empty if it is safe.
    pub risks: Vec<String>,
}

/// The reason why a volume cannot be adopted.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AdoptError {
    /// No reported replica is a member of its own in-sync set.
    #[error("none of its readable replicas is in sync")]
    NoInSyncReplica,
    /// Two nodes hold a replica with the same id.
    #[error("replica {replica} exists on both node {one} and node {other}")]
    DuplicateReplica {
        /// The replica id.
        replica: ReplicaId,
        /// The first node.
        one: String,
        /// The second node.
        other: String,
    },
    /// More replicas were found than a volume may have.
    #[error("it has {0} replicas, more than a volume can have")]
    TooManyReplicas(usize),
}

/// A readable replica with the metadata that it has stored.
struct Candidate<'a> {
    found: FoundReplica<'a>,
    stored: &'a Stored,
    lineage: Lineage,
}

impl Candidate<'_> {
    fn is_member(&self) -> bool {
        self.stored.in_sync.contains(&self.found.replica.0)
    }

    /// The view that an engine has stored, ignoring an epoch that was only promised.
    fn view(&self) -> View {
        View {
            epoch: Epoch(self.found.report.stored_epoch),
            config: ConfigSeq(self.found.report.stored_config),
        }
    }

    fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// Whether this replica may lack writes that `newest` has. Every member promises an epoch before the
    /// first write in that epoch.
    fn is_behind(&self, newest: &Self) -> bool {
        let milestones = (self.found.report.found_milestone).zip(newest.found.report.found_milestone);
        self.found.view().epoch < newest.view().epoch || milestones.is_some_and(|(own, other)| own < other)
    }
}

/// Plans the adoption of the volume `id` under `name`. `row` is its catalogue row, if it has one.
pub fn adoption(
    id: VolumeId,
    name: &str,
    row: Option<&Volume>,
    findings: &Findings<'_>,
) -> Result<AdoptionPlan, AdoptError> {
    let candidates: Vec<Candidate<'_>> = findings
        .replicas(id)
        .iter()
        .filter(|found| found.is_present())
        .filter_map(|found| {
            let stored = found.report.stored.as_ref()?;
            // No decision can be based on a replica without a valid lineage.
            let lineage = stored.lineage.parse().map(Lineage).inspect_err(|error| {
                tracing::warn!(volume = %id, node = found.node, %error, "ignoring a replica with an invalid lineage");
            });
            Some(Candidate {
                found: *found,
                stored,
                lineage: lineage.ok()?,
            })
        })
        .collect();
    check_unique_ids(&candidates)?;
    let best = authoritative(&candidates).ok_or(AdoptError::NoInSyncReplica)?;
    let set: BTreeSet<ReplicaId> = best.stored.in_sync.iter().map(|id| ReplicaId(*id)).collect();
    let view = next_view(id, row, findings);
    let missing = findings
        .replicas(id)
        .iter()
        .filter(|found| {
            matches!(
                found.report.state(),
                ReplicaState::Missing | ReplicaState::Deleted
            )
        })
        .map(|found| (found.replica, found.node))
        .collect();
    let current = current(&candidates, best, &set);
    let replicas = members(&candidates, best, (&set, &current), row, &missing);
    if replicas.len() > MAX_REPLICAS {
        return Err(AdoptError::TooManyReplicas(replicas.len()));
    }
    let adoption = Adoption {
        volume: id,
        name: name.to_owned(),
        expect: row.map(|row| row.row.revision),
        size: size(&candidates, &current, row),
        lineage: best.lineage(),
        view,
        min_in_sync: row.map_or(if replicas.len() < 3 { 1 } else { 2 }, |row| row.row.min_in_sync),
        owner: owner(id, row, findings),
        replicas,
        tenant: None,
        format: VolumeFormat::default(),
        newer_key: None,
        snapshot_replicas: findings.snapshot_replicas(id),
    };
    Ok(AdoptionPlan {
        steps: steps(&candidates, best, &adoption, row),
        risks: risks(&candidates, best, &set, row, findings),
        adoption,
    })
}

/// Chooses the replica whose in-sync set is authoritative, by the rules in the module documentation.
fn authoritative<'a, 'b>(candidates: &'b [Candidate<'a>]) -> Option<&'b Candidate<'a>> {
    let in_sync_candidates = || candidates.iter().filter(|candidates| candidates.is_member());
    let newest = in_sync_candidates().max_by_key(|candidates| candidates.view())?;
    let same_set = in_sync_candidates().filter(|candidates| {
        candidates.view().config == newest.view().config && candidates.lineage() == newest.lineage()
    });
    same_set.max_by_key(|candidates| {
        (
            Reverse(candidates.stored.in_sync.len()),
            candidates.view(),
            candidates.found.replica,
        )
    })
}

/// The members of `set` that were found and have every acknowledged write.
fn current(
    candidates: &[Candidate<'_>],
    best: &Candidate<'_>,
    set: &BTreeSet<ReplicaId>,
) -> BTreeSet<ReplicaId> {
    let members = || {
        candidates.iter().filter(|one| {
            set.contains(&one.found.replica) && one.is_member() && one.lineage() == best.lineage()
        })
    };
    let newest = members().max_by_key(|one| (one.view().epoch, one.found.report.found_milestone));
    members()
        .filter(|one| !one.is_behind(newest.unwrap_or(best)))
        .map(|one| one.found.replica)
        .collect()
}

fn check_unique_ids(candidates: &[Candidate<'_>]) -> Result<(), AdoptError> {
    let mut nodes: BTreeMap<ReplicaId, &str> = BTreeMap::new();
    for candidates in candidates {
        if let Some(one) = nodes.insert(candidates.found.replica, candidates.found.node) {
            return Err(AdoptError::DuplicateReplica {
                replica: candidates.found.replica,
                one: one.to_owned(),
                other: candidates.found.node.to_owned(),
            });
        }
    }
    Ok(())
}

/// A view that is higher than every epoch and membership version in the row and in the reports.
fn next_view(id: VolumeId, row: Option<&Volume>, findings: &Findings<'_>) -> View {
    let replicas = findings.replicas(id).iter().map(FoundReplica::view);
    let engines = findings.engines(id).iter().map(|(_, engine)| View {
        epoch: Epoch(engine.epoch),
        config: ConfigSeq(0),
    });
    let mut view = row.map_or_default(|row| row.row.view);
    for stored_view in replicas.chain(engines) {
        view.epoch = view.epoch.max(stored_view.epoch);
        view.config = view.config.max(stored_view.config);
    }
    View {
        epoch: view.epoch.next(),
        config: view.config.next(),
    }
}

/// The replicas of the adopted volume: all that were found, plus those of the row that were not reported.
/// Replicas that their node reports as missing or deleted are left out.
fn members(
    candidates: &[Candidate<'_>],
    best: &Candidate<'_>,
    (set, current): (&BTreeSet<ReplicaId>, &BTreeSet<ReplicaId>),
    row: Option<&Volume>,
    missing: &BTreeSet<(ReplicaId, &str)>,
) -> Vec<AdoptedReplica> {
    let mut replicas: BTreeMap<ReplicaId, AdoptedReplica> = BTreeMap::new();
    // A rollback leaves the overwritten replica beside the new one.
    let is_overwritten = |one: &Candidate<'_>| {
        let mut neighbours = candidates
            .iter()
            .filter(|other| other.found.node == one.found.node);
        one.lineage() != best.lineage() && neighbours.any(|other| other.lineage() == best.lineage())
    };
    let (overwritten, present): (Vec<_>, Vec<_>) = candidates.iter().partition(|one| is_overwritten(one));
    for one in present {
        let in_sync = current.contains(&one.found.replica);
        let replica = AdoptedReplica {
            replica: one.found.replica,
            node: one.found.node.to_owned(),
            pool: one.stored.pool.clone(),
            joined: in_sync.then(|| one.view().config.min(best.view().config)),
        };
        replicas.insert(one.found.replica, replica);
    }
    for (id, member) in row.into_iter().flat_map(|row| &row.row.replicas) {
        let Some(location) = row.and_then(|row| row.locations.get(id)) else {
            continue;
        };
        let is_missing = missing.contains(&(*id, member.node.as_str()))
            || overwritten.iter().any(|one| one.found.replica == *id);
        if replicas.contains_key(id) || is_missing {
            continue;
        }
        let replica = AdoptedReplica {
            replica: *id,
            node: member.node.clone(),
            pool: location.pool.clone(),
            // When this replica returns, it must have stored the membership version of the authoritative
            // replica.
            joined: set.contains(id).then_some(best.view().config),
        };
        replicas.insert(*id, replica);
    }
    replicas.into_values().collect()
}

/// The size that every up-to-date replica can hold, but at least the size in the row.
fn size(candidates: &[Candidate<'_>], current: &BTreeSet<ReplicaId>, row: Option<&Volume>) -> u64 {
    let held = candidates
        .iter()
        .filter(|candidates| current.contains(&candidates.found.replica))
        .map(|candidates| candidates.stored.size_bytes)
        .min()
        .unwrap_or(0);
    held.max(row.map_or(0, |row| row.row.size))
}

/// The attachment to keep: that of the running engine with the highest epoch, unless a replica has seen a
/// higher epoch.
fn owner(id: VolumeId, row: Option<&Volume>, findings: &Findings<'_>) -> Option<AdoptedOwner> {
    let newest = findings
        .replicas(id)
        .iter()
        .map(|found| found.view().epoch.0)
        .max();
    let (node, engine) = findings
        .engines(id)
        .iter()
        .max_by_key(|(_, engine)| engine.epoch)
        .filter(|(_, engine)| engine.epoch > 0 && Some(engine.epoch) >= newest)?;
    let known = row
        .and_then(|row| row.attachment.as_ref())
        .filter(|_| row.and_then(|row| row.row.owner.as_deref()) == Some(*node));
    let transport = match engine.transport.as_str() {
        "" => known.map(|known| known.transport.clone())?,
        transport => transport.to_owned(),
    };
    Some(AdoptedOwner {
        node: (*node).to_owned(),
        attachment: (!engine.wrapped_key.is_empty()).then_some(engine.desired_attachment),
        is_gateway: engine.target.is_some(),
        read_only: engine.read_only,
        purpose: if TransportKind::from_name(&transport).is_none_or(TransportKind::has_clients) {
            Purpose::User
        } else {
            Purpose::Maintenance
        },
        transport,
    })
}
