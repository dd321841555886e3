//! Repositories of past releases, which every later release must read. The fixtures are never regenerated.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use serde_json::Value;
use tempfile::TempDir;
use uuid::Uuid;

use crate::history::HistoryQuery;
use crate::lineage::{Branch, Marker, rival, tips};
use crate::site::{Claim, Exchange};
use crate::tests::harness::{Image, Snapshot, files, scratch, settings};
use crate::tests::overwrite::Existing;
use crate::{CHUNK_SIZE, Patience, Query, Repository};

async fn open_copy(name: &str, passphrase: Option<&str>) -> (TempDir, Repository) {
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
    (copy, repository)
}

/// The two snapshots in each fixture of release 0.2.0. They have two map pages, and a short incompressible
/// last chunk.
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
        let (copy, repository) = open_copy(name, passphrase).await;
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

/// Release 0.3.0 wrote `mirrored`, 0.4.0 `sites` and 0.5.0 `named-sites`. In each, a group of two volumes has one
/// run, is demoted, is promoted in another cluster, and has two runs there.
#[tokio::test]
async fn mirror_records_keep_their_encoding_and_lineage() {
    for name in ["mirrored", "sites", "named-sites"] {
        check_mirror_records(name).await;
    }
}

async fn check_mirror_records(name: &str) {
    let (copy, repository) = open_copy(name, None).await;
    let query = Query {
        limit: 100,
        ..Query::default()
    };
    let entries = repository.list(&query).await.unwrap().entries;
    assert_eq!(entries.len(), 10);
    for entry in entries {
        let record = entry.record.unwrap();
        let file = format!("backups/{}/{}.json", entry.backup.volume, entry.backup.name);
        let released: Value = serde_json::from_slice(&fs::read(copy.path().join(file)).unwrap()).unwrap();
        assert_eq!(serde_json::to_value(&record).unwrap(), released);
        repository.verify(&record, &Arc::default()).await.unwrap();

        let query = HistoryQuery {
            volume_id: record.description.volume_id,
            volume: entry.backup.volume,
            known: String::new(),
        };
        let history = repository.history(&query).await.unwrap().records.unwrap();
        let lineages = history.iter().map(|one| &one.description.lineage);
        assert_eq!(
            lineages
                .map(|one| (one.generation(), one.marker))
                .collect::<Vec<_>>(),
            [
                (1, None),
                (1, None),
                (1, Some(Marker::Promoted)),
                (0, Some(Marker::Demoted { successor: None })),
                (0, None),
            ]
        );
        let newest = tips(&history)[0];
        assert!(newest.descends_from(&record.description));
        assert_eq!(rival(newest, &history), None);
    }
}

#[tokio::test]
async fn site_files_keep_their_encoding_and_claims_their_holder() {
    for name in ["sites", "named-sites"] {
        check_site_files(name).await;
    }
}

async fn check_site_files(name: &str) {
    let (copy, repository) = open_copy(name, None).await;
    let sites = repository.exchange(&Exchange::default()).await.unwrap().others;
    assert_eq!(sites.len(), 2);
    for site in &sites {
        let released = fs::read(copy.path().join(format!("sites/{}.json", site.cluster))).unwrap();
        assert_eq!(serde_json::to_vec(site).unwrap(), released);
    }

    // The primary has claimed the original branch of each volume.
    let primary = sites.iter().find(|site| !site.groups.is_empty()).unwrap();
    let former = sites.iter().find(|site| site.standbys.len() == 2).unwrap();
    let branch = Branch {
        generation: 0,
        cluster: Uuid::nil(),
    };
    for &volume in former.standbys.keys() {
        let claim = Claim {
            cluster: Uuid::max(),
            branches: [(volume, branch)].into(),
        };
        assert_eq!(repository.claim(&claim).await.unwrap(), primary.cluster);
    }
}
