//! Looks into copies of snapshots that a controller asks for.

use std::path::PathBuf;

use stor_proto::satellite as proto;
use stor_proto::satellite::from_satellite::Kind;
use stor_replication::ids::ReplicaId;
use tokio::sync::mpsc;

use super::Storage;
use crate::desired::snapshots::CopyKey;
use crate::desired::volume_row;
use crate::snapshot::diff;

impl Storage {
    /// Answers when it has looked, unless nobody listens any more.
    pub(in crate::agent) fn find_changes(
        &self,
        ask: &proto::FindChanges,
        answer: mpsc::Sender<proto::FromSatellite>,
    ) {
        let (id, from) = (ask.id, ask.from);
        let paths = self.paths_of(ask);
        tokio::task::spawn_blocking(move || {
            let found = paths.and_then(|(copy, base, size)| {
                diff::find(&copy, base.as_deref(), from, size)
                    .map_err(|error| format!("{} can't be read: {error}", copy.display()))
            });
            let told = match found {
                Ok(found) => proto::Changed {
                    id,
                    error: String::new(),
                    parts: found
                        .parts
                        .iter()
                        .map(|part| proto::Part {
                            offset: part.offset,
                            length: part.len,
                        })
                        .collect(),
                    next: found.next,
                },
                Err(error) => proto::Changed {
                    id,
                    error,
                    ..proto::Changed::default()
                },
            };
            let kind = Some(Kind::Changed(told));
            drop(answer.blocking_send(proto::FromSatellite { kind }));
        });
    }

    /// The copy, the other one, and the bytes of the snapshot.
    fn paths_of(&self, ask: &proto::FindChanges) -> Result<(PathBuf, Option<PathBuf>, u64), String> {
        let told = |error: volume_row::RowError| error.to_string();
        let volume = volume_row::volume_id(&ask.volume_id).map_err(told)?;
        let key = |snapshot: &str, replica: u32| -> Result<CopyKey, String> {
            Ok((
                volume,
                volume_row::snapshot_id(snapshot).map_err(told)?,
                ReplicaId(replica),
            ))
        };
        let rooms = self.rooms();
        let find = |key: CopyKey| {
            let copy = self.desired.copies.get(&key);
            let found = copy.and_then(|copy| Some((rooms.get(&copy.pool)?.copy(key), copy.size)));
            found.ok_or_else(|| format!("the node has no copy of snapshot {}", key.1))
        };
        let (copy, size) = find(key(&ask.snapshot_id, ask.replica)?)?;
        let base = match ask.base_snapshot_id.as_str() {
            "" => None,
            base => Some(find(key(base, ask.base_replica)?)?.0),
        };
        Ok((copy, base, size))
    }
}
