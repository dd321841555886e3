//! `backup export` and `backup list --from` against a directory, without any cluster.
#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use stor_backup::{BackupName, Description, FileSource, Patience, Repository, Settings};
use uuid::Uuid;

const SIZE: u64 = 8 << 20;

/// Writes the file `source`, and backs it up as `db1@a` of two tenants. Returns the URL.
async fn back_up(directory: &Path) -> String {
    let source = File::create(directory.join("source")).unwrap();
    source.set_len(SIZE).unwrap();
    source.write_all_at(b"data", 3 << 20).unwrap();
    let url = format!("file://{}/remote", directory.display());
    let settings = Settings {
        url: url.clone(),
        ..Settings::default()
    };
    let repository = Repository::create(&settings, Patience::Background).await.unwrap();
    for tenant in ["t1", "t2"] {
        let description = Description {
            backup: BackupName {
                volume: "db1".into(),
                name: "a".into(),
                tenant: Some(tenant.into()),
            },
            volume_id: Uuid::new_v4(),
            snapshot_id: Uuid::now_v7(),
            size_bytes: SIZE,
            ..Description::default()
        };
        let source = FileSource::new(File::open(directory.join("source")).unwrap()).unwrap();
        repository
            .backup(&description, Arc::new(source), &Arc::default())
            .await
            .unwrap();
    }
    url
}

fn truncate_packs(directory: &Path, is_packs: bool) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            truncate_packs(&path, is_packs || path.ends_with("packs"));
        } else if is_packs {
            fs::write(path, "").unwrap();
        }
    }
}

#[tokio::test]
async fn an_export_is_complete_or_absent() {
    let directory = tempfile::tempdir().unwrap();
    let (root, url) = (directory.path(), back_up(directory.path()).await);
    let run = |arguments: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_storctl"));
        command
            .env_clear()
            .current_dir(root)
            .arg("backup")
            .args(arguments.split(' '));
        let output = command.args(["--from", &url]).output().unwrap();
        (
            output.status.code().unwrap(),
            String::from_utf8(output.stdout).unwrap(),
        )
    };
    assert_eq!(run("list --tenant t1 -o name"), (0, "db1@a\n".to_owned()));
    for (arguments, status) in [
        ("export db1@b image", 3),
        ("export db1@a image", 4),
        ("export db1@a image --tenant t1 --dry-run", 0),
        ("export db1@a image --tenant t1", 0),
        ("export db1@a image --tenant t1", 4),
        ("export db1@a image --tenant t2 --force", 0),
    ] {
        assert_eq!(run(arguments).0, status, "{arguments}");
    }
    truncate_packs(&root.join("remote"), false);
    assert_eq!(run("export db1@a image --tenant t1 --force").0, 1);
    assert_eq!(run("export db1@a other --tenant t1").0, 1);

    let [image, source] = ["image", "source"].map(|name| fs::read(root.join(name)).unwrap());
    assert!(image.eq(&source));
    assert!(root.join("image").metadata().unwrap().blocks() * 512 < SIZE / 4);
    assert_eq!(fs::read_dir(root).unwrap().count(), 3);

    // Only on request, damage leaves an image.
    let (status, output) = run("export db1@a other --tenant t1 --partial");
    assert!(
        status == 1 && output.contains("missing: 8.0 MiB at offset 0"),
        "{output}"
    );
    assert_eq!(root.join("other").metadata().unwrap().len(), SIZE);
}
