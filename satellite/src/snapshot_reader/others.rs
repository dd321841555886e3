//! The replicas of a snapshot on other nodes, and the connections to them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use stor_host::lock;
use stor_replication::ids::ReplicaId;
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;

use super::client::SourceClient;
use crate::desired::snapshots::{RebuildSource, RebuildSpec};

/// A node that has failed is not asked for this long, or each read would wait for its timeout.
const RECONNECT_DELAY: Duration = Duration::from_secs(30);

/// How to reach the other replicas of a snapshot. All clones see a renewed token, because a reader may first need it
/// hours after its start.
#[derive(Clone, Debug)]
pub(crate) struct Others {
    peers: Peers,
    spec: Arc<Mutex<Option<RebuildSpec>>>,
}

impl Others {
    /// `spec` is `None` while the controller has named none.
    pub(crate) fn new(peers: &Peers, spec: Option<&RebuildSpec>) -> Self {
        Self {
            peers: peers.clone(),
            spec: Arc::new(Mutex::new(spec.cloned())),
        }
    }

    /// Replaces the sources and the token.
    pub(crate) fn renew(&self, spec: &RebuildSpec) {
        *lock(&self.spec) = Some(spec.clone());
    }

    pub(super) fn spec(&self) -> Option<RebuildSpec> {
        lock(&self.spec).clone()
    }
}

/// A connection, or why and since when there is none.
type Link = Result<SourceClient, (String, Instant)>;

/// The connections of one reader. Each is opened when it is first needed.
#[derive(Debug)]
pub(super) struct Links {
    pub(super) others: Others,
    key: SnapshotReplicaKey,
    open: Mutex<BTreeMap<ReplicaId, Link>>,
}

impl Links {
    pub(super) fn new(others: Others, key: SnapshotReplicaKey) -> Self {
        Self {
            others,
            key,
            open: Mutex::default(),
        }
    }

    /// Sends a request to one source. The error names the node.
    pub(super) fn ask<T>(
        &self,
        spec: &RebuildSpec,
        source: &RebuildSource,
        request: impl Fn(&mut SourceClient) -> Result<T, String>,
    ) -> Result<T, String> {
        let mut open = lock(&self.open);
        let attempt = |mut client| Ok((request(&mut client)?, client));
        let afresh = || attempt(self.connect(spec, source)?);
        let result = match open.remove(&source.replica) {
            // The connection may have ended while it was idle.
            Some(Ok(client)) => attempt(client).or_else(|_: String| afresh()),
            Some(Err((error, since))) if since.elapsed() < RECONNECT_DELAY => {
                open.insert(source.replica, Err((error.clone(), since)));
                return Err(error);
            }
            Some(Err(_)) | None => afresh(),
        };
        let (result, link) = match result {
            Ok((answer, client)) => (Ok(answer), Ok(client)),
            Err(error) => {
                let error = format!("node {} at {}: {error}", source.node, source.address);
                (Err(error.clone()), Err((error, Instant::now())))
            }
        };
        open.insert(source.replica, link);
        result
    }

    fn connect(&self, spec: &RebuildSpec, source: &RebuildSource) -> Result<SourceClient, String> {
        let client = SourceClient::open(&self.others.peers, source, self.key, spec.token.bytes())?;
        if client.size() < spec.size {
            return Err(format!(
                "its replica has only {} bytes, but the snapshot has {}",
                client.size(),
                spec.size
            ));
        }
        Ok(client)
    }
}
