//! Tests of growing a replica while it is served.

use stor_replication::bitmap::Bitmap;
use stor_replication::metadata_format::BITS;
use stor_replication::range::REGION;
use stor_replication::wire::{DIRTY_MAP, Kind, Status, flags};

use super::storage::{BLOCK, Storage, wait_for};

/// The replica's files are sparse, so only the written blocks use disk space.
#[test]
fn replica_grows_beyond_first_page_of_its_maps() {
    let pool = tempfile::tempdir_in("/var/tmp").unwrap();
    let mut storage = Storage::new(pool.path());
    let mut engine = storage.engine(1, flags::IN_SYNC);
    engine.join_in_sync_set();
    storage.spec.size = (BITS + 100) * REGION;
    storage.serve();
    let payload = [7; BLOCK as usize];
    let last = storage.spec.size - u64::from(BLOCK);
    wait_for("the replica to grow", || {
        let (status, _) = engine.request(Kind::Write, 0, (last, BLOCK), &payload);
        assert!(matches!(status, Status::Ok | Status::Invalid), "{status:?}");
        (status == Status::Ok).then_some(())
    });
    drop(engine);
    storage.close();
    storage.serve();
    let mut engine = storage.engine(2, flags::IN_SYNC);
    let (status, words) = engine.request(Kind::GetMap, 0, (0, DIRTY_MAP), &[]);
    assert_eq!(status, Status::Ok);
    let mut dirty = Bitmap::new(storage.spec.size / REGION);
    dirty.or_bytes(0, &words);
    assert_eq!(dirty.iter().collect::<Vec<_>>(), [last / REGION]);
    assert_eq!(
        engine.request(Kind::Read, 0, (last, BLOCK), &[]),
        (Status::Ok, payload.to_vec())
    );
}
