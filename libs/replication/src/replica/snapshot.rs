//! Snapshot requests of a replica.
//!
//! A snapshot starts when no write is in flight. The replica responds when the snapshot is durable, or when
//! later writes cannot change it; the response states which. A failed snapshot does not count as a disk
//! failure. The state machine does not track snapshot replicas: the node's agent keeps and deletes them.

use super::{Command, DiskAction, Parked, Replica, SnapshotError, SnapshotProgress, reply};
use crate::body::{Body, Payload};
use crate::ids::{ConnId, SnapshotId};
use crate::reader::Reader;
use crate::time::Time;
use crate::wire::{Header, Kind, SNAPSHOT_STARTED, Status};

impl<P: Payload> Replica<P> {
    pub(super) fn on_snapshot_request(
        &mut self,
        now: Time,
        conn: ConnId,
        header: Header,
        body: Body<P>,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(snapshot) = id(&body) else {
            return reply(out, conn, &header, Status::Invalid);
        };
        if self.maps.fill.is_some() {
            return reply(out, conn, &header, Status::SnapshotFailed);
        }
        if header.kind == Kind::MaySnapshot {
            return self.disk_action(now, conn, header, DiskAction::MaySnapshot(snapshot), out);
        }
        self.snapshots.push_back(Parked {
            conn,
            header,
            body,
            arrived: now,
        });
    }

    /// Starts the queued snapshots once no write is in flight or waiting.
    //= docs/dev/replication.md#S2
    pub(super) fn begin_snapshots(&mut self, out: &mut Vec<Command<P>>) {
        if self.snapshots.is_empty() {
            return;
        }
        let writes = |header: &Header| matches!(header.kind, Kind::Write | Kind::Zero);
        let busy = self.disk.values().any(|running| writes(&running.header)) || !self.parked.is_empty();
        if busy && !mutation!(SnapshotWhileWriting) {
            return;
        }
        for Parked {
            conn,
            header,
            body,
            arrived,
        } in std::mem::take(&mut self.snapshots)
        {
            // The payload was validated on arrival.
            if let Some(snapshot) = id(&body) {
                self.disk_action(arrived, conn, header, DiskAction::Snapshot(snapshot), out);
            }
        }
    }

    pub(super) fn snapshot_done(
        &mut self,
        op: u64,
        result: Result<SnapshotProgress, SnapshotError>,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(request) = self.take_in_flight(op) else {
            return;
        };
        let status = match result {
            Ok(progress) => {
                let body = match progress {
                    SnapshotProgress::Complete => Body::None,
                    SnapshotProgress::Started => Body::Bytes(SNAPSHOT_STARTED.to_vec()),
                };
                return self.reply_ok(request.arrived, request.conn, &request.header, body, out);
            }
            Err(SnapshotError::Unknown) => Status::SnapshotUnknown,
            Err(SnapshotError::Unsupported) => Status::SnapshotUnsupported,
            Err(SnapshotError::NoSpace) => Status::NoSpace,
            Err(SnapshotError::Failed) => Status::SnapshotFailed,
        };
        reply(out, request.conn, &request.header, status);
    }
}

fn id<P>(body: &Body<P>) -> Option<SnapshotId> {
    let mut from = Reader(body.bytes());
    let id = from.uuid()?;
    from.0.is_empty().then_some(SnapshotId(id))
}
