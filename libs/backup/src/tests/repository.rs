//! Opening, listing and naming, in a directory.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::sync::Arc;

use uuid::Uuid;

use super::harness::{Image, MIB, Snapshot, Target, VOLUME, files, make_old, scratch, settings};
use crate::format::records;
use crate::{Error, ErrorKind, FileSink, FileSource, Patience, Query, Repository};

#[tokio::test]
async fn only_create_initializes_and_only_the_last_directory() {
    let directory = scratch();
    let root = directory.path().join("a b");
    let (own, nested) = (settings(&root, None), settings(&root.join("nested"), None));
    let missing = [
        Repository::open(&own, Patience::Background).await,
        Repository::create(&nested, Patience::Background).await,
    ];
    assert_eq!(
        missing.map(|result| result.unwrap_err().kind()),
        [ErrorKind::NoRepository; 2]
    );
    assert!(!root.exists());
    Repository::create(&own, Patience::Background).await.unwrap();
    Repository::open(&own, Patience::Background).await.unwrap();
    assert_eq!(root.metadata().unwrap().permissions().mode() & 0o777, 0o700);
}

#[tokio::test]
async fn wrong_missing_and_unexpected_passphrases_are_rejected() {
    for (right, wrong) in [(Some("a"), Some("b")), (Some("a"), None), (None, Some("a"))] {
        let target = Target::new(right).await;
        let result = Repository::create(&settings(&target.root, wrong), Patience::Background).await;
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Passphrase);
    }
}

#[tokio::test]
async fn newer_forged_and_lost_repository_files_are_rejected() {
    let target = Target::new(Some("a")).await;
    Snapshot::first(Image::new(0))
        .back_up(&target.repository)
        .await
        .unwrap();
    let (path, settings) = (
        target.root.join("stor-repository.json"),
        settings(&target.root, Some("a")),
    );
    let create = async || {
        Repository::create(&settings, Patience::Background)
            .await
            .unwrap_err()
    };
    fs::write(
        &path,
        fs::read_to_string(&path).unwrap().replace("32768", "4000000000"),
    )
    .unwrap();
    assert_eq!(create().await.kind(), ErrorKind::Damaged);
    fs::write(&path, r#"{"format": 2, "encryption": 7}"#).unwrap();
    assert_eq!(create().await.remedy(), "upgrade Stor");
    fs::remove_file(&path).unwrap();
    assert!(create().await.to_string().contains("has backups, but no"));
}

#[tokio::test]
async fn unmounted_directory_is_an_error_and_stays_empty() {
    let target = Target::new(None).await;
    fs::remove_dir_all(&target.root).unwrap();
    fs::create_dir(&target.root).unwrap();
    let snapshot = Snapshot::first(Image::new(MIB).write(1, [0]));
    let errors = [
        snapshot.back_up(&target.repository).await.unwrap_err(),
        snapshot.delete(&target.repository).await.unwrap_err(),
        target.repository.list(&Query::default()).await.unwrap_err(),
    ];
    assert_eq!(errors.map(|error| error.kind()), [ErrorKind::NoRepository; 3]);
    assert_eq!(fs::read_dir(&target.root).unwrap().count(), 0);
}

#[tokio::test]
async fn abandoned_temporary_files_are_removed() {
    let target = Target::new(None).await;
    let [old, young] = [1, 2].map(|number| target.root.join(format!("tmp/{}", Uuid::from_u128(number))));
    fs::write(&old, "").and_then(|()| fs::write(&young, "")).unwrap();
    make_old(&old);
    let repository = Repository::open(&settings(&target.root, None), Patience::Background)
        .await
        .unwrap();
    Snapshot::first(Image::new(0)).back_up(&repository).await.unwrap();
    assert_eq!(files(&target.root.join("tmp")), [young]);
}

#[tokio::test]
async fn name_belongs_to_one_snapshot_but_a_snapshot_may_have_two_names() {
    let target = Target::new(None).await;
    let (repository, progress) = (&target.repository, Arc::default());
    let snapshot = Snapshot::first(Image::new(MIB).write(1, [0]));
    snapshot.back_up(repository).await.unwrap();
    let mut other = snapshot.description();
    other.snapshot_id = Uuid::from_u128(9);
    let result = repository
        .backup(&other, Arc::new(snapshot.clone()), &progress)
        .await;
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Exists);
    repository
        .delete(VOLUME, &[(other.backup, other.snapshot_id)], &progress)
        .await
        .unwrap();

    let mut renamed = snapshot.description();
    renamed.backup.volume = "renamed".to_owned();
    repository
        .backup(&renamed, Arc::new(snapshot.clone()), &progress)
        .await
        .unwrap();
    repository
        .delete(VOLUME, &[(renamed.backup, renamed.snapshot_id)], &progress)
        .await
        .unwrap();
    snapshot.assert_restores(repository).await;
}

#[tokio::test]
async fn full_or_read_only_target_fails_backups_but_not_restores() {
    for kind in [ErrorKind::Full, ErrorKind::Denied] {
        let target = Target::new(None).await;
        let first = Snapshot::first(Image::new(MIB).write(1, 0..4));
        first.back_up(&target.repository).await.unwrap();
        let (repository, _) = target.hooked(move |_, request| {
            let result = if request.starts_with("put") {
                Err(Error::new(kind, "refused"))
            } else {
                Ok(())
            };
            Box::pin(async { result })
        });
        assert_eq!(
            first
                .next(|image| image)
                .back_up(&repository)
                .await
                .unwrap_err()
                .kind(),
            kind
        );
        first.assert_restores(&repository).await;
        first.delete(&repository).await.unwrap();
        target.assert_empty();
    }
}

#[tokio::test]
async fn sparse_file_with_an_unaligned_size_round_trips() {
    let (target, directory) = (Target::new(None).await, scratch());
    let [original, copy] = ["original", "copy"].map(|name| directory.path().join(name));
    File::create(&original)
        .unwrap()
        .write_all_at(b"catalogue", 3 * MIB + 5)
        .unwrap();
    let mut description = Snapshot::first(Image::new(3 * MIB + 14)).description();
    description.backup.volume = "_catalogue".to_owned();
    let (source, progress) = (
        FileSource::new(File::open(&original).unwrap()).unwrap(),
        Arc::default(),
    );
    let record = target
        .repository
        .backup(&description, Arc::new(source), &progress)
        .await
        .unwrap();
    assert_eq!(record.data_bytes, 14);
    let sink = Arc::new(FileSink::new(File::create(&copy).unwrap()));
    target
        .repository
        .restore(&record, Uuid::new_v4(), sink, &progress)
        .await
        .unwrap();
    assert!(fs::read(original).unwrap() == fs::read(copy).unwrap());
    FileSource::new(File::open(directory.path()).unwrap()).unwrap_err();
}

/// Checks filters and paging, with names whose order depends on the separators in their keys.
pub(super) async fn check_listing(repository: &Repository) {
    let keys = [
        "a-b/x.json",
        "a.b/x@t.json",
        "a/x-1.json",
        "a/x.json",
        "a/x@t.json",
        "a/y@u.json",
        "ab/x.json",
    ];
    let snapshot = Snapshot::first(Image::new(0));
    for key in keys {
        let mut description = snapshot.description();
        (description.backup, description.volume_id) = (records::parse_key(key).unwrap(), Uuid::new_v4());
        repository
            .backup(&description, Arc::new(snapshot.clone()), &Arc::default())
            .await
            .unwrap();
    }
    let cases = [
        ([None, None, None], &keys[..]),
        ([Some("a"), None, None], &keys[2..6]),
        ([Some("a"), Some("x"), None], &keys[3..5]),
        ([None, None, Some("t")], &[keys[1], keys[4]]),
        ([Some("c"), None, None], &[]),
    ];
    for (filters, expected) in cases {
        for limit in [0, 2, usize::MAX] {
            let [volume, name, tenant] = filters.map(|filter| filter.map(str::to_owned));
            let after = String::new();
            let (mut query, mut found) = (
                Query {
                    volume,
                    name,
                    tenant,
                    after,
                    limit,
                },
                Vec::new(),
            );
            loop {
                let page = repository.list(&query).await.unwrap();
                assert!(
                    page.entries.len() <= limit.max(1)
                        && page.entries.iter().all(|entry| entry.record.is_ok())
                );
                found.extend(
                    page.entries
                        .iter()
                        .map(|entry| records::relative_key(&entry.backup)),
                );
                let Some(next) = page.next else { break };
                query.after = next;
            }
            assert_eq!(found, expected, "{query:?}");
        }
    }
    for (volume, after) in [(Some("..".to_owned()), ""), (None, "../x")] {
        let query = Query {
            volume,
            after: after.to_owned(),
            ..Query::default()
        };
        assert_eq!(
            repository.list(&query).await.unwrap_err().kind(),
            ErrorKind::Invalid
        );
    }
}

#[tokio::test]
async fn listing_is_filtered_and_paged() {
    let target = Target::new(None).await;
    // More files than one request lists, none of which is a record.
    fs::create_dir_all(target.root.join("backups/a")).unwrap();
    for number in 0..1100 {
        fs::write(target.root.join(format!("backups/a/foreign-{number}")), "").unwrap();
    }
    check_listing(&target.repository).await;
}

#[tokio::test]
async fn probe_requires_what_a_restore_needs_and_reports_what_a_backup_lacks() {
    for (denied, can_restore) in [
        ("put", true),
        ("delete", true),
        ("list", false),
        ("get volumes/", false),
    ] {
        let target = Target::new(None).await;
        assert!(target.repository.probe().await.unwrap().is_none());
        target.omitting(&["/"]).probe().await.unwrap_err();
        target.assert_empty();
        let first = Snapshot::first(Image::new(MIB).write(1, [0]));
        first.back_up(&target.repository).await.unwrap();
        let (repository, _) = target.hooked(move |_, request| {
            let error = request
                .starts_with(denied)
                .then(|| Error::new(ErrorKind::Denied, "refused"));
            Box::pin(async { error.map_or(Ok(()), Err) })
        });
        let warns = repository.probe().await.ok().map(|error| error.is_some());
        assert_eq!(warns, can_restore.then_some(true), "{denied}");
        let before = target.objects("");
        first
            .next(|image| image.write(2, [1]))
            .back_up(&repository)
            .await
            .unwrap_err();
        assert_eq!(target.objects(""), before, "{denied}");
    }
}

#[tokio::test]
async fn next_backup_removes_the_upload_of_a_failed_one() {
    let target = Target::new(None).await;
    let first = Snapshot::first(Image::new(8 * MIB).write(1, 0..128));
    let (failing, hooked) = target.failing_from(20);
    first.back_up(&failing).await.unwrap_err();
    hooked.settle().await;
    assert_ne!(target.objects("packs").len(), 0);
    first
        .next(|_| Image::new(8 * MIB))
        .back_up(&target.repository)
        .await
        .unwrap();
    assert_eq!(
        (target.objects("packs").len(), target.objects("manifests").len()),
        (0, 1)
    );
}

#[tokio::test]
async fn remembered_key_needs_the_same_passphrase_and_repository() {
    for _ in 0..2 {
        let target = Target::new(Some("right")).await;
        let snapshot = Snapshot::first(Image::new(MIB));
        snapshot.back_up(&target.repository).await.unwrap();
        for passphrase in ["right", "wrong", "right"] {
            match Repository::open(&settings(&target.root, Some(passphrase)), Patience::Background).await {
                Ok(opened) if passphrase == "right" => snapshot.assert_restores(&opened).await,
                other => assert_eq!(
                    (passphrase, other.unwrap_err().kind()),
                    ("wrong", ErrorKind::Passphrase)
                ),
            }
        }
    }
}
