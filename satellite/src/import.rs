//! The replicas that a client fills through an import.
//!
//! ```text
//!   receiving chunks ---> flushing and verifying on its own thread ---> verified, or failed
//! ```
//!
//! The desired state says when all data has been sent, and holds its checksum. Verification starts only after the
//! last write has returned, and no write starts afterwards. Its result is kept only in memory, so a restarted
//! satellite verifies again. A chunk that was lost with a write cache therefore fails the import.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use stor_api::transfer::{BLOCK_BYTES, ContentChecksum, MAX_CHUNK_BYTES};
use stor_device::Buf;
use stor_host::lock;
use stor_replication::range::ByteRange;
use stor_satellite_storage::pool::backing::Key;
use stor_satellite_storage::pool::store::ReplicaStore;

use crate::desired::{DesiredReplica, ImportPhase};
use crate::job::{Job, Signals};
use crate::unfinished_replica::{UnfinishedData, UnfinishedReplica};

/// Length of the range that is searched for data in one step.
const STRIDE: u64 = 256 << 20;

/// The data of one replica. Each write and the verification hold a reference while they run.
#[derive(Debug)]
pub(crate) struct Target {
    replica: UnfinishedReplica,
    data: Mutex<Option<UnfinishedData>>,
    /// The end of the highest write.
    written: AtomicU64,
}

#[derive(Debug)]
struct Import {
    target: Arc<Target>,
    verification: Option<Job>,
    is_cancelled: bool,
    /// The end of the verification has been announced.
    is_reported: bool,
}

impl Import {
    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.target) == 1
    }

    fn outcome(&self) -> Option<&Result<(), String>> {
        self.verification.as_ref()?.outcome()
    }
}

/// The imports of this node.
#[derive(Debug, Default)]
pub(crate) struct Imports(BTreeMap<Key, Import>);

impl Imports {
    /// Follows the desired replicas. `stores` holds the open pools. Returns whether an import has ended.
    pub(crate) fn reconcile(
        &mut self,
        replicas: &BTreeMap<Key, DesiredReplica>,
        stores: &BTreeMap<String, ReplicaStore>,
    ) -> bool {
        let before = self.0.len();
        self.0.retain(|key, import| {
            let is_wanted = replicas.get(key).is_some_and(|wanted| {
                let store = stores.get(&wanted.pool);
                wanted.import.is_some() && store.is_none_or(|store| *store == import.target.replica.store)
            });
            import.is_cancelled |= !is_wanted;
            import
                .verification
                .iter()
                .filter(|_| !is_wanted)
                .for_each(Job::stop);
            !(import.is_cancelled && import.is_idle())
        });
        let mut has_ended = self.0.len() < before;
        for (key, wanted) in replicas {
            let Some((phase, store)) = wanted.import.as_ref().zip(stores.get(&wanted.pool)) else {
                continue;
            };
            let import = self.0.entry(*key).or_insert_with(|| Import {
                target: Arc::new(Target::new(UnfinishedReplica::new(store.clone(), *key, wanted))),
                verification: None,
                is_cancelled: false,
                is_reported: false,
            });
            if let ImportPhase::Sent { checksum } = phase
                && import.verification.is_none()
                && import.is_idle()
            {
                let (target, checksum) = (Arc::clone(&import.target), checksum.clone());
                import.verification = Some(Job::start("import", move |signals| {
                    target.verify(&checksum, signals)
                }));
            }
            if import.outcome().is_some() {
                has_ended |= !std::mem::replace(&mut import.is_reported, true);
            }
        }
        has_ended
    }

    /// The target for one write, if the replica accepts data.
    pub(crate) fn writable(&self, key: Key) -> Option<Arc<Target>> {
        let import = self.active(key).filter(|import| import.verification.is_none())?;
        Some(Arc::clone(&import.target))
    }

    fn active(&self, key: Key) -> Option<&Import> {
        self.0.get(&key).filter(|import| !import.is_cancelled)
    }

    /// The result of a replica's verification. After a success its data is durable and closed.
    pub(crate) fn outcome(&self, key: Key) -> Option<&Result<(), String>> {
        self.active(key)?.outcome()
    }

    /// Whether an import may still use a replica, which must not be deleted during that time.
    pub(crate) fn is_using(&self, key: Key) -> bool {
        self.0.contains_key(&key)
    }

    /// The offset that the writes or the verification have reached, and the replica's size.
    pub(crate) fn progress_of(&self, key: Key) -> Option<(u64, u64)> {
        let Import {
            target, verification, ..
        } = self.active(key)?;
        let written = target.written.load(Ordering::Relaxed);
        Some((
            verification.as_ref().map_or(written, Job::progress),
            target.replica.size,
        ))
    }
}

impl Target {
    fn new(replica: UnfinishedReplica) -> Self {
        Self {
            replica,
            data: Mutex::default(),
            written: AtomicU64::default(),
        }
    }

    /// The open data, or `None` if the replica is complete.
    fn open(&self) -> Result<MutexGuard<'_, Option<UnfinishedData>>, String> {
        let mut data = lock(&self.data);
        if data.is_none() {
            *data = self.replica.open()?;
        }
        Ok(data)
    }

    /// Writes a chunk. Blocks on disk I/O.
    pub(crate) fn write(&self, offset: u64, chunk: &[u8]) -> Result<(), String> {
        let end = offset.saturating_add(chunk.len() as u64);
        if end > self.replica.size {
            return Err(format!("offset {end} is beyond the end of the replica"));
        }
        let data = self.open()?;
        let data = data.as_ref().ok_or("the replica is already complete")?;
        data.content()
            .write(ByteRange::new(offset, chunk.len() as u64), chunk)
            .map_err(|error| format!("cannot write the replica: {error}"))?;
        self.written.fetch_max(end, Ordering::Relaxed);
        Ok(())
    }

    fn verify(&self, expected: &str, signals: &Signals) -> Result<(), String> {
        // A complete replica was verified before the satellite restarted.
        let Some(data) = self.open()?.take() else {
            return Ok(());
        };
        data.flush()?;
        let (size, mut checksum, mut next) = (self.replica.size, ContentChecksum::default(), 0);
        let extents = self
            .replica
            .store
            .staged_extents(self.replica.key, data.content());
        let mut buf = Buf::new(MAX_CHUNK_BYTES);
        while next < size {
            let stride = ByteRange::new(next, STRIDE.min(size - next));
            for extent in extents(stride) {
                next = next.max(extent.offset - extent.offset % BLOCK_BYTES as u64);
                let end = extent.end().next_multiple_of(BLOCK_BYTES as u64).min(size);
                while next < end {
                    if signals.is_stopped() {
                        return Err("the import was cancelled".to_owned());
                    }
                    let window = ByteRange::new(next, (end - next).min(MAX_CHUNK_BYTES as u64));
                    buf.set_len(usize::try_from(window.len).unwrap_or(MAX_CHUNK_BYTES));
                    let read = data.content().read_exact_at(&mut buf, next);
                    read.map_err(|error| format!("cannot read the replica: {error}"))?;
                    checksum.update(next, &buf);
                    next = window.end();
                    signals.advance(next);
                }
            }
            next = stride.end();
            signals.advance(next);
        }
        if checksum.to_hex() == expected {
            return data.seal();
        }
        Err(
            "the imported data does not match its checksum; the node may have lost power during the import"
                .to_owned(),
        )
    }
}

#[cfg(test)]
mod tests {
    use stor_replication::ids::{Lineage, ReplicaId, VolumeId};
    use stor_satellite_storage::pool::file::replica_files::{ReplicaFiles, unfinished};
    use uuid::Uuid;

    use super::*;
    use crate::desired::ReplicaAction;

    const KEY: Key = (VolumeId(Uuid::from_u128(1)), ReplicaId(0));
    const CHUNK: [u8; 4096] = [7; 4096];
    const OFFSET: u64 = STRIDE + (1 << 20);

    struct Node(tempfile::TempDir);

    impl Node {
        fn reconcile(&self, imports: &mut Imports, import: Option<ImportPhase>) -> bool {
            let replica = DesiredReplica {
                volume_name: "db1".to_owned(),
                pool: "p".to_owned(),
                size: OFFSET + 4096,
                lineage: Lineage(Uuid::nil()),
                action: ReplicaAction::Create { in_sync: true },
                source: None,
                relative: None,
                awaits_data: true,
                serves_early: false,
                terms: stor_replication::pool_queue::Terms::default(),
                format: None,
                checksums: Some(true),
                import,
            };
            let store = ReplicaStore::directory(self.0.path().to_owned());
            imports.reconcile(&[(KEY, replica)].into(), &[("p".to_owned(), store)].into())
        }

        fn receiving() -> (Self, Imports, Arc<Target>) {
            let (node, mut imports) = (
                Self(tempfile::tempdir_in("/var/tmp").unwrap()),
                Imports::default(),
            );
            node.reconcile(&mut imports, Some(ImportPhase::Receiving));
            let target = imports.writable(KEY).unwrap();
            (node, imports, target)
        }

        fn verify(&self, imports: &mut Imports) -> Result<(), String> {
            self.reconcile(imports, Some(sent()));
            assert!(imports.writable(KEY).is_none());
            stor_test_support::wait::wait_for("the verification", || imports.outcome(KEY).cloned())
        }
    }

    fn sent() -> ImportPhase {
        let mut checksum = ContentChecksum::default();
        checksum.update(OFFSET, &CHUNK);
        let checksum = checksum.to_hex();
        ImportPhase::Sent { checksum }
    }

    #[test]
    fn verification_and_deletion_wait_for_a_running_write() {
        let (node, mut imports, target) = Node::receiving();
        node.reconcile(&mut imports, Some(sent()));
        assert!(imports.0[&KEY].verification.is_none());
        target.write(OFFSET, &CHUNK).unwrap();
        assert!(target.write(OFFSET + 4096, &CHUNK).is_err());
        drop(target);
        assert_eq!(node.verify(&mut imports), Ok(()));

        let (node, mut imports, target) = Node::receiving();
        assert!(!node.reconcile(&mut imports, None) && imports.is_using(KEY));
        drop(target);
        assert!(node.reconcile(&mut imports, None) && !imports.is_using(KEY));
    }

    #[test]
    fn restarted_node_verifies_what_its_disk_holds() {
        let (node, _, target) = Node::receiving();
        target.write(OFFSET, &CHUNK).unwrap();
        let data = ReplicaFiles::of(node.0.path(), KEY.0, KEY.1).data;
        // The satellite stopped while it completed the replica.
        std::fs::rename(unfinished(&data), &data).unwrap();
        assert_eq!(node.verify(&mut Imports::default()), Ok(()));
        // The chunk was lost.
        std::fs::File::create(unfinished(&data)).unwrap();
        assert!(node.verify(&mut Imports::default()).is_err());
    }

    #[test]
    fn late_chunk_does_not_reach_a_complete_replica() {
        let (node, _, target) = Node::receiving();
        let files = ReplicaFiles::of(node.0.path(), KEY.0, KEY.1);
        files.prepare().unwrap();
        std::fs::write(&files.meta, "").unwrap();
        assert!(target.write(0, &CHUNK).is_err());
    }
}
