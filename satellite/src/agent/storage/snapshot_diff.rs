//! Changed-block queries on snapshot replicas, requested by a controller.

use stor_proto::satellite as proto;
use stor_proto::satellite::from_satellite::Kind;
use stor_replication::ids::ReplicaId;
use stor_satellite_storage::pool::changes::cache::Query;
use stor_satellite_storage::pool::changes::diff;
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;
use stor_satellite_storage::pool::staged::Base;
use tokio::sync::mpsc;

use super::Storage;
use crate::desired::volume_row;

impl Storage {
    /// Runs the query on a blocking thread and sends the response, unless the session has closed.
    pub(in crate::agent) fn find_changes(
        &self,
        request: &proto::FindChangedBlocks,
        response_sender: mpsc::Sender<proto::FromSatellite>,
    ) {
        let (id, from) = (request.id, request.from);
        let (query, maps) = (self.query_of(request), self.change_maps.clone());
        tokio::task::spawn_blocking(move || {
            let found = query.and_then(|(query, size)| {
                let path = query.store.snapshot_path(query.snapshot);
                diff::find(&maps, &query, from, size)
                    .map_err(|error| format!("cannot read {}: {error}", path.display()))
            });
            let response = match found {
                Ok(found) => proto::ChangedBlocks {
                    id,
                    error: String::new(),
                    extents: found
                        .extents
                        .iter()
                        .map(|part| proto::Extent {
                            offset: part.offset,
                            length: part.len,
                        })
                        .collect(),
                    next: found.next,
                },
                Err(error) => proto::ChangedBlocks {
                    id,
                    error,
                    ..proto::ChangedBlocks::default()
                },
            };
            let kind = Some(Kind::ChangedBlocks(response));
            drop(response_sender.blocking_send(proto::FromSatellite { kind }));
        });
    }

    /// Returns the snapshot replicas to compare, and the snapshot's size in bytes.
    pub(super) fn query_of(&self, request: &proto::FindChangedBlocks) -> Result<(Query, u64), String> {
        let to_message = |error: volume_row::RowError| error.to_string();
        let volume = volume_row::volume_id(&request.volume_id).map_err(to_message)?;
        let key = |snapshot: &str, replica: u32| -> Result<SnapshotReplicaKey, String> {
            Ok((
                volume,
                volume_row::snapshot_id(snapshot).map_err(to_message)?,
                ReplicaId(replica),
            ))
        };
        let stores = self.stores();
        let find = |key: SnapshotReplicaKey| {
            let copy = self.desired.snapshot_replicas.get(&key);
            let found = copy.and_then(|copy| Some((stores.get(&copy.pool)?, copy.size)));
            found.ok_or_else(|| format!("this node has no replica of snapshot {}", key.1))
        };
        let snapshot = key(&request.snapshot_id, request.replica)?;
        let (store, size) = find(snapshot)?;
        let base = match request.base_snapshot_id.as_str() {
            "" => None,
            base => Some(key(base, request.base_replica)?),
        };
        let (base_store, base_size) = base.map_or(Ok((store, 0)), find)?;
        if base_store != store {
            return Err("the replicas of the two snapshots are in different pools".to_owned());
        }
        let store = store.clone();
        Ok((
            Query {
                store,
                snapshot,
                base: base.map(Base::Snapshot),
                base_size,
            },
            size,
        ))
    }
}
