//! Repositories of release 0.2.0, which every later release must read. The fixtures are never regenerated.

use std::fs;
use std::path::Path;

use crate::tests::harness::{Image, Snapshot, files, scratch, settings};
use crate::tests::overwrite::Existing;
use crate::{CHUNK_SIZE, Patience, Repository};

/// The two snapshots in each fixture. They have two map pages, and a short incompressible last chunk.
fn snapshots() -> [Snapshot; 2] {
    let mut image = Image::new(1025 * CHUNK_SIZE + 100).write(1, [1025]);
    image
        .seeds
        .extend([(0, 1), (2 * CHUNK_SIZE, 2), (1024 * CHUNK_SIZE, 1)]);
    let first = Snapshot::first(image);
    let second = first.next(|mut image| {
        image.seeds.insert(2 * CHUNK_SIZE, 3);
        image
    });
    [first, second]
}

#[tokio::test]
async fn format_1_is_restored_overwritten_continued_and_deleted() {
    for (name, passphrase) in [("plain", None), ("encrypted", Some("format 1"))] {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("fixtures/format-1")
            .join(name);
        let copy = scratch();
        for file in files(&fixture) {
            let path = copy.path().join(file.strip_prefix(&fixture).unwrap());
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::copy(file, path).unwrap();
        }
        let repository = Repository::open(&settings(copy.path(), passphrase), Patience::Background)
            .await
            .unwrap();
        let [first, second] = snapshots();
        let third = second.next(|image| image.write(3, [7]));
        // One chunk changed, and one is compacted.
        assert_eq!(
            third.back_up(&repository).await.unwrap().read_bytes,
            2 * CHUNK_SIZE
        );
        let (volume, mut base) = (Existing::holding(&first.image.clone().write(9, 0..9)), None);
        for snapshot in [&first, &second, &third, &first] {
            let record = repository.record(&snapshot.description().backup).await.unwrap();
            volume
                .overwrite(&repository, &record, base.as_ref())
                .await
                .unwrap();
            volume.assert_holds(&snapshot.image);
            base = Some(record);
        }
        for snapshot in [first, second, third] {
            snapshot.verify(&repository).await.unwrap();
            snapshot.assert_restores(&repository).await;
            snapshot.delete(&repository).await.unwrap();
        }
        assert_eq!(files(copy.path()).len(), 1);
    }
}
