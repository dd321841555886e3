//! Tests of the key search.

use std::fs;

use uuid::Uuid;

use super::*;

const VOLUME: VolumeId = VolumeId(Uuid::nil());
/// Has cheap Argon2 parameters and the passphrase `correct horse`.
const WRAPPED: &str = include_str!("../../../../fuzz/corpus/wrapped-key/format-1");

#[tokio::test]
async fn each_failure_names_the_directory_and_a_changed_file_is_tried_again() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("keys");
    let (keys, mut wrong) = (Keys::new(dir.clone(), None), BTreeSet::new());
    let mut scan = async || keys.scan("db", WRAPPED, &mut wrong).await;
    assert!(
        scan()
            .await
            .unwrap_err()
            .contains(&format!("no key in {}", dir.display()))
    );

    fs::create_dir_all(dir.join("subdirectory")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, dir.join("fifo"), rustix::fs::Mode::RUSR).unwrap();
    for (name, content) in [("a", "wrong"), ("b", "\n"), (".hidden", "correct horse")] {
        fs::write(dir.join(name), content).unwrap();
    }
    let message = scan().await.unwrap_err();
    assert!(
        message.contains("is wrong") && message.contains("b: the key is empty"),
        "{message}"
    );

    fs::write(dir.join("a"), "correct horse\r\n").unwrap();
    scan().await.unwrap();
}

#[tokio::test]
async fn file_named_after_the_volume_is_found_among_too_many() {
    let dir = tempfile::tempdir().unwrap();
    for number in 0..MAX_CANDIDATES {
        fs::write(dir.path().join(number.to_string()), "wrong").unwrap();
    }
    fs::write(dir.path().join("db.key"), "correct horse").unwrap();
    let keys = Keys::new(dir.path().to_owned(), None);
    let scan = async |name| keys.scan(name, WRAPPED, &mut BTreeSet::new()).await;
    assert!(scan("other").await.unwrap_err().contains("first 64 files"));
    scan("db").await.unwrap();
    // The file that matched is now tried first.
    scan("other").await.unwrap();
}

#[tokio::test]
async fn offered_passphrase_ends_the_search() {
    let dir = tempfile::tempdir().unwrap();
    let keys = Keys::new(dir.path().to_owned(), None);
    let offer = async |text: &str| {
        keys.offer(VOLUME, Passphrase::new(text.as_bytes()).unwrap())
            .await
    };
    let mut search = keys.search(VOLUME, "db".to_owned(), WRAPPED.to_owned());
    search.results.recv().await.unwrap().unwrap_err();
    std::assert_matches!(offer("wrong").await, Err(Error::WrongKey));
    offer("correct horse").await.unwrap();
    while search.results.recv().await.unwrap().is_err() {}
    drop(search);
    offer("not checked").await.unwrap();
}

#[tokio::test]
async fn key_command_gives_the_key_or_a_cause_and_one_that_hangs_blocks_no_other_volume() {
    let dir = tempfile::tempdir().unwrap();
    let line = r#"case $STOR_VOLUME in
        good) echo correct horse;; wrong) echo other;; empty) ;; endless) yes;; hung) sleep 600;;
        *) echo correct horse; echo "no such secret" >&2; exit 2;; esac"#;
    let keys = Keys::new(dir.path().to_owned(), Some(line.to_owned()));
    let mut hung = keys.search(VOLUME, "hung".to_owned(), WRAPPED.to_owned());
    let find = async |name| keys.find((VOLUME, name), WRAPPED, &mut BTreeSet::new()).await;
    find("good").await.unwrap();
    assert!(hung.results.try_recv().is_err());
    for (name, cause) in [
        ("wrong", "wrong key"),
        ("empty", "empty"),
        ("endless", "no key"),
        ("other", "2): no such secret"),
    ] {
        let message = find(name).await.unwrap_err();
        assert!(message.contains(cause) && !message.contains("horse"), "{message}");
    }
    let late = command::run(line, (VOLUME, "hung"), Duration::from_millis(50)).await;
    assert!(late.is_err_and(|message| message.contains("has not ended")));
}
