//! Examples and seeded properties of the settings and the decoders.

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use uuid::Uuid;

use super::harness::Snapshot;
use crate::format::blob::{Address, Decoder};
use crate::format::keys::Keys;
use crate::format::manifest::{Manifest, PageRef};
use crate::format::names::{ManifestName, PackId, Role};
use crate::format::page::{Chunk, Page};
use crate::format::{CHUNK_SIZE, MAX_SIZE, PAGE_SPAN, records};
use crate::{Credentials, ErrorKind, Record, Secret, Settings, fuzzing};

fn key(id: &str) -> Credentials {
    Credentials::AccessKey {
        id: Secret(id.to_owned()),
        secret: Secret("hunter2".to_owned()),
        session_token: None,
    }
}

fn settings(url: &str, endpoint: &str) -> Settings {
    Settings {
        url: url.to_owned(),
        endpoint: Some(endpoint.to_owned()),
        credentials: (!url.to_lowercase().starts_with("file")).then(|| key("id")),
        ..Settings::default()
    }
}

#[test]
fn equivalent_spellings_become_equal() {
    for (given, normal) in [
        (
            [" S3://bucket//a/./b/ ", "Host.example:443/"],
            ["s3://bucket/a/b", "https://host.example"],
        ),
        (
            ["s3://bucket/", "HTTP://[::1]:9000/s3/"],
            ["s3://bucket", "http://[::1]:9000/s3"],
        ),
        (
            ["FILE://localhost/mnt/a b/%61%c3%a4/", ""],
            ["file:///mnt/a%20b/a%C3%A4", ""],
        ),
    ] {
        let settings = settings(given[0], given[1]).normalize().unwrap();
        assert_eq!([settings.url, settings.endpoint.unwrap_or_default()], normal);
    }
}

#[test]
fn invalid_settings_are_rejected_without_repeating_them() {
    let long = format!("s3://bucket/{}", "ä".repeat(300));
    let urls = [
        "hunter2",
        "https://hunter2",
        "s3://",
        "s3://id:hunter2@bucket",
        "s3://id:hunter2/x@bucket",
        "s3://bucket/../x",
        "s3://bucket/%2e%2E",
        "s3://bucket/a%2Fb",
        "s3://bucket/%0a",
        "s3://bucket/100%",
        "s3://bucket?key=hunter2",
        "file://relative/path",
        "file:///",
        &long,
    ];
    let endpoints = [
        "https://id:hunter2@host",
        "ftp://host",
        "host?hunter2",
        "host/../x",
        "ho{st",
        "host:99999",
    ];
    let mut cases: Vec<Settings> = urls.iter().map(|url| settings(url, "")).collect();
    cases.extend(endpoints.map(|endpoint| settings("s3://bucket", endpoint)));
    cases.push(settings("file:///mnt", "host"));
    for (url, proxy) in [
        ("file:///mnt", "host"),
        ("s3://bucket", "socks5://id:hunter2@host"),
        ("s3://bucket", "id:1/hunter2@host"),
        ("s3://bucket", "id:hunter2"),
        ("s3://bucket", "ho{st"),
    ] {
        cases.push(Settings {
            proxy: Some(proxy.to_owned()),
            ..settings(url, "")
        });
    }
    for (url, endpoint) in [("file:///mnt", ""), ("s3://Bucket", ""), ("s3://bucket", "[::1]")] {
        cases.push(Settings {
            virtual_hosted: true,
            ..settings(url, endpoint)
        });
    }
    let changes: [fn(&mut Settings); 7] = [
        |settings| settings.credentials = None,
        |settings| settings.credentials = Some(key("")),
        |settings| settings.credentials = Some(key("hunter2\r\nHeader: x")),
        |settings| settings.region = Some("hunter2/".to_owned()),
        |settings| settings.passphrase = Some(Secret(String::new())),
        |settings| settings.passphrase = Some(Secret("hunter2".repeat(200))),
        |settings| settings.ca_certificates = Some("hunter2".to_owned()),
    ];
    for change in changes {
        cases.push(settings("s3://bucket", "host"));
        change(cases.last_mut().unwrap());
    }
    for case in cases {
        let error = case.normalize().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(!format!("{error:?}").contains("hunter2"), "{error}");
    }
}

#[test]
fn forged_records_are_rejected() {
    let description = Snapshot::default().description();
    let valid = Record {
        manifest: format!("{0}.{0}", Uuid::nil()),
        description: description.clone(),
        ..Record::default()
    };
    let decode = |record: &Record| {
        records::decode(
            &Keys::Plain,
            &description.backup,
            serde_json::to_vec(record).unwrap(),
        )
    };
    decode(&valid).unwrap();
    let changes: [fn(&mut Record); 7] = [
        |record| record.manifest = "../../x".to_owned(),
        |record| record.manifest += ".hold",
        |record| record.finished = "\x1b[2J".to_owned(),
        |record| record.description.snapshot_id = Uuid::max(),
        |record| record.description.size_bytes = MAX_SIZE + 1,
        |record| record.description.class = Some("A B".to_owned()),
        |record| record.description.backup.tenant = Some("other".to_owned()),
    ];
    for change in changes {
        let mut record = valid.clone();
        change(&mut record);
        assert_eq!(decode(&record).unwrap_err().kind(), ErrorKind::Damaged);
    }
}

#[test]
fn decompression_is_bounded() {
    let content = vec![1; 1 << 20];
    let blob = [zstd::bulk::compress(&content, 1).unwrap(), vec![1]].concat();
    assert_eq!(
        Decoder::new(&Keys::Plain)
            .unwrap()
            .decode(&Keys::Plain.id(&content), &blob),
        None
    );
}

fn address() -> impl Strategy<Value = Address> {
    (0..4_u128, 0..4_u32, any::<u32>(), 1..70_000_u32).prop_map(|(attempt, number, offset, length)| Address {
        pack: PackId {
            attempt: Uuid::from_u128(attempt),
            number,
        },
        offset,
        length,
    })
}

/// Passes a valid encoding with some changed bytes, and a prefix of it, to all decoders.
fn mutate(mut bytes: Vec<u8>, changes: &[(usize, u8)]) {
    for (position, value) in changes {
        let position = position % bytes.len();
        bytes[position] = *value;
        fuzzing::objects(&bytes);
        fuzzing::objects(&bytes[..position]);
    }
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

    #[test]
    fn pages_round_trip(
        chunks in btree_map(0..1024_u64, (any::<[u8; 32]>(), address()), 0..8),
        changes in vec(any::<(usize, u8)>(), 3),
    ) {
        let chunks = chunks.into_iter().map(|(slot, (id, address))| (slot * CHUNK_SIZE, Chunk { id, address }));
        let page = Page(chunks.collect());
        mutate(page.encode(), &changes);
        prop_assert_eq!(Page::decode(0, &page.encode()), Some(page));
    }

    #[test]
    fn manifests_round_trip(
        pages in btree_map(0..MAX_SIZE / PAGE_SPAN, (any::<([u8; 32], u32)>(), [address(), address()]), 0..6),
        size in 0..=MAX_SIZE,
        changes in vec(any::<(usize, u8)>(), 3),
    ) {
        let backup = Snapshot::default().description().backup;
        let mut manifest = Manifest { backup, size, cursor: size, ..Manifest::default() };
        for (number, ((id, data_bytes), copies)) in pages {
            manifest.pages.insert(number * PAGE_SPAN, PageRef { id, data_bytes, copies });
            for copy in copies {
                manifest.reference(number * PAGE_SPAN, copy);
            }
        }
        let bytes = manifest.encode();
        mutate(bytes[..bytes.len() - 32].to_vec(), &changes);
        prop_assert_eq!(Manifest::decode(&bytes), Some(manifest));
    }

    #[test]
    fn names_round_trip(ids: [u128; 2], number: u32, changes in vec(any::<(usize, u8)>(), 1)) {
        let [snapshot, owner] = ids.map(Uuid::from_u128);
        for role in [Role::Checkpoint(number), Role::Complete, Role::Hold] {
            let name = ManifestName { snapshot, owner, role };
            mutate(name.to_string().into_bytes(), &changes);
            prop_assert_eq!(ManifestName::parse(&name.to_string()), Some(name));
        }
        let pack = PackId { attempt: owner, number };
        prop_assert_eq!(PackId::parse(&pack.to_string()), Some(pack));
    }

    #[test]
    fn normalization_is_idempotent(
        url in "(s3://bucket|file://)(/([a-c. +ä]|%2[0-9eEf]){0,4}){0,4}",
        endpoint in "(https?://)?([a-cA.]{1,4}(:[0-9]{1,3})?(/([a.]|%2e){0,3}){0,2})?",
    ) {
        let endpoint = if url.starts_with("s3") { endpoint.as_str() } else { "" };
        fuzzing::settings(&serde_json::to_vec(&settings(&url, endpoint)).unwrap());
    }

    #[test]
    fn proxy_is_normalized_and_its_password_is_never_shown(
        proxy in "(http://|HTTP://)?[a-z]{0,2}:[ -~]{0,2}hunter2[ -~]{0,2}@[a-zA-Z.]{1,5}(:[0-9]{1,5})?/?",
    ) {
        let given = Settings { proxy: Some(proxy), ..settings("s3://bucket", "") };
        fuzzing::settings(&serde_json::to_vec(&given).unwrap());
        let shown = format!("{given:?} {:?}", given.clone().normalize());
        prop_assert!(!shown.contains("hunter2"), "{}", shown);
    }
}
