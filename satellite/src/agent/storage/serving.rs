//! What the replica server is told to serve, and what it says of that.

use std::collections::BTreeSet;

use stor_replication::ids::SnapshotId;

use super::{Key, Storage};
use crate::agent::inventory::{KnownChange, KnownError};
use crate::agent::storage::pool_worker::PoolReport;
use crate::desired::snapshots::CopyWish;
use crate::desired::{Desired, WantedReplica, Wish};
use crate::replica_server::{ReplicaReport, ReplicaSpec, ReplicaState, Server};
use crate::snapshot::rebuild;

impl Storage {
    /// Takes from the server's list what is no more to be served, once the server has shown that it has it:
    /// only then does its absence from a later report mean that its files are let go of, and not that they
    /// are about to be made. Returns whether anything was taken.
    pub(super) fn let_go(&mut self) -> bool {
        let before = self.specs.len();
        let open = self.open();
        let (replicas, has_server) = (&self.desired.replicas, self.server.is_some());
        self.specs.retain(|key, _| {
            let wanted = matches!(replicas.get(key), Some(one) if one.wish != Wish::Delete);
            wanted || (has_server && !open.contains(key))
        });
        self.specs.len() < before
    }

    /// What the server has in its hands, as far as it was looked at.
    pub(super) fn open(&self) -> BTreeSet<Key> {
        let key = |report: &ReplicaReport| (report.volume, report.replica);
        self.reports.iter().map(key).collect()
    }

    /// Tells the server of which snapshots it may make copies.
    pub(super) fn allow_copies(&mut self) {
        for (key, spec) in &mut self.specs {
            spec.snapshots = wished(&self.desired, *key, CopyWish::Make);
        }
    }

    pub(super) fn spec(&self, key: Key, wanted: &WantedReplica, report: &PoolReport) -> ReplicaSpec {
        let (data, meta) = report.room.replica(key);
        let create = match wanted.wish {
            Wish::Make { in_sync } if !self.known.was_made(key.0, key.1) => Some(in_sync),
            _ => None,
        };
        ReplicaSpec {
            volume: key.0,
            replica: key.1,
            room: report.room.clone(),
            data,
            meta,
            size: wanted.size,
            lineage: wanted.lineage,
            create,
            source: wanted
                .source
                .filter(|_| create.is_some())
                .map(|source| report.room.copy((source.volume, source.snapshot, source.replica))),
            snapshots: wished(&self.desired, key, CopyWish::Make),
            cache: report.cache,
        }
    }

    pub(super) fn serve(&self) {
        if let Some(server) = &self.server {
            server.show(rebuild::shown(&self.desired, &self.rooms()));
            let copies = self.desired.copies.iter();
            let unwanted = copies.filter(|(_, copy)| copy.wish == CopyWish::Delete);
            server.give_up(unwanted.map(|(key, _)| *key).collect());
            server.set(self.specs.values().cloned().collect());
        }
    }

    /// Asks the server how it stands. Returns whether anything changed.
    pub fn look_at_server(&mut self) -> Result<bool, KnownError> {
        let recopied = self.tend_recopies();
        let Some(server) = &self.server else {
            return Ok(recopied);
        };
        let reports = server.report();
        if reports == self.reports {
            return Ok(recopied);
        }
        for report in &reports {
            if let ReplicaState::Failed(reason) | ReplicaState::Damaged(reason) = &report.state
                && !self.reports.iter().any(|before| before.is_same_trouble(report))
            {
                tracing::error!(volume = %report.volume, replica = %report.replica, reason, "a replica failed");
            }
        }
        let ready = reports
            .iter()
            .filter(|report| report.state == ReplicaState::Ready);
        let made: Vec<_> = ready
            .map(|report| KnownChange::Made(report.volume, report.replica))
            .collect();
        // Before the controllers hear of it and stop asking for the replica to be made.
        self.known.change(made)?;
        let progressed = reports.iter().map(ReplicaReport::without_progress);
        let progressed = progressed.eq(self.reports.iter().map(ReplicaReport::without_progress));
        self.reports = reports;
        if progressed {
            // Something to tell, and nothing to look at.
            return Ok(true);
        }
        if self.let_go() {
            self.serve();
        }
        // Files may have been let go of, others grown.
        self.start_all();
        Ok(true)
    }

    /// Whether something is under way that the server will report soon.
    pub fn is_pending(&self) -> bool {
        let reported = |key: &Key| {
            self.reports.iter().any(|report| {
                (report.volume, report.replica) == *key && report.state != ReplicaState::Opening
            })
        };
        self.specs.keys().any(|key| !reported(key))
            || self
                .reports
                .iter()
                .any(|report| !self.specs.contains_key(&(report.volume, report.replica)))
    }

    /// Closes every replica.
    pub fn close(&mut self) {
        self.specs.clear();
        self.serve();
    }

    /// Connections of engines that use a replica here.
    pub fn sessions(&self) -> usize {
        self.server.as_ref().map_or(0, Server::sessions)
    }

    /// Whether every replica is closed.
    pub fn is_closed(&self) -> bool {
        self.server
            .as_ref()
            .is_none_or(|server| server.report().is_empty())
    }
}

/// Snapshots of which that is wished of the copy of this replica.
fn wished(desired: &Desired, (volume, replica): Key, wish: CopyWish) -> BTreeSet<SnapshotId> {
    desired
        .copies
        .iter()
        .filter(|(key, copy)| (key.0, key.2) == (volume, replica) && copy.wish == wish)
        .map(|(key, _)| key.1)
        .collect()
}
