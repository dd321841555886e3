//! Tests of the exit statuses and output streams of the real binary against a fake controller. Scripts depend
//! on both.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

mod protection;
mod scripts;

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex};

use stor_api::objects::{
    Attachment, AttachmentState, Counters, PlacementVerdict, Replica, ReplicaState, Volume, VolumeState,
};
use stor_api::problem::Problem;

/// A fake controller that returns the given responses in order and then repeats the last one.
struct Fake {
    url: String,
    requests: Arc<Mutex<Vec<String>>>,
    /// The body of the last request.
    body: Arc<Mutex<String>>,
}

fn fake(responses: Vec<(u16, String)>) -> Fake {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let requests = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&requests);
    let body = Arc::new(Mutex::new(String::new()));
    let sent = Arc::clone(&body);
    std::thread::spawn(move || {
        for index in 0_usize.. {
            let (mut socket, _) = listener.accept().unwrap();
            let mut text = String::new();
            let mut buffer = [0_u8; 4096];
            let body_is_complete = |text: &str| {
                text.split_once("\r\n\r\n").is_some_and(|(header, body)| {
                    let header = header.to_lowercase();
                    let length = header.lines().find_map(|l| l.strip_prefix("content-length: "));
                    body.len() >= length.map_or(0, |l| l.parse().unwrap())
                })
            };
            while !body_is_complete(&text) {
                let n = socket.read(&mut buffer).unwrap();
                assert!(n > 0, "the request ended early: {text}");
                text.push_str(std::str::from_utf8(&buffer[..n]).unwrap());
            }
            log.lock().unwrap().push(text.lines().next().unwrap().to_owned());
            text.split_once("\r\n\r\n")
                .unwrap()
                .1
                .clone_into(&mut sent.lock().unwrap());
            let (status, body) = &responses[index.min(responses.len() - 1)];
            let header = format!(
                "HTTP/1.1 {status} x\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
                body.len()
            );
            socket.write_all(format!("{header}{body}").as_bytes()).unwrap();
        }
    });
    Fake { url, requests, body }
}

fn storctl(url: &str, arguments: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_storctl"))
        .args(arguments.split_whitespace())
        .env("STOR_URL", url)
        .env_remove("STOR_TOKEN_FILE")
        .env_remove("STOR_CA_FILE")
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

fn err(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

fn out(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn problem(status: u16) -> Problem {
    Problem {
        kind: "urn:stor:problem:x".into(),
        status,
        title: "volume db1 is attached".into(),
        detail: "Node k1 has it.".into(),
        remedy: "detach it first".into(),
        placement: Vec::new(),
    }
}

fn rejection(status: u16) -> Vec<(u16, String)> {
    vec![(status, serde_json::to_string(&problem(status)).unwrap())]
}

fn not_found() -> (u16, String) {
    rejection(404).remove(0)
}

fn volume(state: VolumeState) -> Volume {
    Volume {
        name: "db1".into(),
        id: "0191d5b4-0000-7000-8000-000000000001".into(),
        size_bytes: 1 << 30,
        class: None,
        state,
        reason: String::new(),
        epoch: 0,
        config: 0,
        min_in_sync: 1,
        growing_to_bytes: None,
        scrub: None,
        replicas: vec![Replica {
            leaving: false,
            replaces: None,
            volume: "db1".into(),
            id: 1,
            node: "s1".into(),
            pool: "sp01".into(),
            state: ReplicaState::InSync,
            in_sync: true,
            reason: String::new(),
            allocated_bytes: 0,
            resync_percent: None,
            resync_left_bytes: None,
        }],
        attachments: Vec::new(),
        created: "2026-01-01T00:00:00Z".into(),
        revision: 1,
        tenant: None,
        properties: BTreeMap::new(),
        limits: stor_api::objects::Limits::default(),
        blank: false,
    }
}

fn volume_response(state: VolumeState) -> (u16, String) {
    (200, serde_json::to_string(&volume(state)).unwrap())
}

#[test]
fn http_status_maps_to_exit_status() {
    for (http, status) in [
        (404, 3),
        (409, 4),
        (412, 4),
        (401, 5),
        (403, 5),
        (400, 2),
        (422, 2),
        (500, 1),
    ] {
        let fake = fake(rejection(http));
        let output = storctl(&fake.url, "volume describe db1");
        assert_eq!(output.status.code(), Some(status), "{http}");
        assert_eq!(
            err(&output),
            "error: volume db1 is attached\n  Node k1 has it.\nhelp: detach it first\n"
        );
        assert_eq!(out(&output), "");
    }
}

#[test]
fn usage_error_exits_with_2() {
    for line in [
        "volume",
        "volume create DB1 1Gi",
        "volume create db1 0",
        "volume create db1 100Ti",
        "volume create db1 -- -5",
        "volume create db1 4Ki",
        "volume create all 1Gi",
        "node create s1 127.0.0.1 --property zone",
        "--timeout never status",
        "pool set sp01 --node s1",
    ] {
        let output = storctl("http://127.0.0.1:9", line);
        assert_eq!(output.status.code(), Some(2), "{line}: {}", err(&output));
        assert!(
            err(&output).starts_with("error: ") || line == "volume",
            "{line}: {}",
            err(&output)
        );
    }
}

#[test]
fn empty_name_is_a_usage_error() {
    let output = Command::new(env!("CARGO_BIN_EXE_storctl"))
        .args(["--url", "http://127.0.0.1:9", "volume", "describe", ""])
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(2), "{}", err(&output));
    assert!(
        err(&output).contains("the name must not be empty"),
        "{}",
        err(&output)
    );
}

#[test]
fn unreachable_controller_exits_with_6_and_names_the_url() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let output = storctl(&url, "status");
    assert_eq!(output.status.code(), Some(6), "{}", err(&output));
    assert!(
        err(&output).contains(&url) && err(&output).contains("help: "),
        "{}",
        err(&output)
    );
}

#[test]
fn no_quorum_exits_with_6() {
    let mut no_quorum = problem(503);
    no_quorum.kind = "urn:stor:problem:no-quorum".into();
    no_quorum.title = "controller c1 cannot reach c2, c3".into();
    let fake = fake(vec![(503, serde_json::to_string(&no_quorum).unwrap())]);
    let output = storctl(&fake.url, "status --timeout 20s");
    assert_eq!(output.status.code(), Some(6), "{}", err(&output));
    assert!(
        err(&output).contains("have no quorum") && err(&output).contains("cannot reach c2, c3"),
        "{}",
        err(&output)
    );
    let output = storctl(&fake.url, "status --timeout 20s -o json");
    let document: serde_json::Value = serde_json::from_str(&err(&output)).unwrap();
    assert_eq!(document["type"], "urn:stor:problem:unreachable");
}

/// The command fails as soon as the creation cannot succeed, long before its timeout.
#[test]
fn failed_replica_creation_exits_with_1_and_prints_the_reason() {
    let mut creating = volume(VolumeState::Creating);
    creating.reason = "waits: node s1: the file system of /p is full".into();
    creating.replicas[0].state = ReplicaState::Failed;
    let fake = fake(vec![(200, serde_json::to_string(&creating).unwrap())]);
    let output = storctl(&fake.url, "volume create db1 1Gi --timeout 10m");
    assert_eq!(output.status.code(), Some(1), "{}", err(&output));
    let stderr = err(&output);
    assert!(
        stderr.contains("/p is full") && stderr.contains("storctl volume delete db1"),
        "{stderr}"
    );
    assert!(stderr.contains("0 of 1 ready"), "{stderr}");
}

#[test]
fn timeout_exits_with_7() {
    let fake = fake(vec![volume_response(VolumeState::Creating)]);
    let output = storctl(&fake.url, "volume create db1 1Gi --timeout 300ms");
    assert_eq!(output.status.code(), Some(7), "{}", err(&output));
    assert!(
        err(&output).contains("timed out after 300 ms waiting for creation of volume db1"),
        "{}",
        err(&output)
    );
}

#[test]
fn create_waits_and_json_output_is_only_the_volume() {
    let fake = fake(vec![
        not_found(),
        volume_response(VolumeState::Creating),
        volume_response(VolumeState::Creating),
        volume_response(VolumeState::Healthy),
    ]);
    let output = storctl(&fake.url, "-o json volume create db1 1Gi");
    assert_eq!(output.status.code(), Some(0), "{}", err(&output));
    let printed: Volume = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(printed, volume(VolumeState::Healthy));
    assert_eq!(fake.requests.lock().unwrap()[1], "POST /api/v1/volumes HTTP/1.1");
}

#[test]
fn existing_volume_is_not_reported_as_created() {
    let fake = fake(vec![volume_response(VolumeState::Healthy)]);
    let output = storctl(&fake.url, "volume create db1 1Gi");
    assert_eq!(output.status.code(), Some(0), "{}", err(&output));
    let statement = "volume db1 already exists (since 2026-01-01 00:00:00Z); nothing was copied or changed\n";
    assert_eq!(out(&output), statement);
    let output = storctl(&fake.url, "volume create db1 1Gi -o json");
    assert_eq!(err(&output), format!("note: {statement}"));

    fake.requests.lock().unwrap().clear();
    let output = storctl(&fake.url, "volume create db1 1Gi --if-exists fail");
    assert_eq!(output.status.code(), Some(4), "{}", err(&output));
    assert_eq!(
        *fake.requests.lock().unwrap(),
        ["GET /api/v1/volumes/db1 HTTP/1.1"]
    );
}

#[test]
fn no_wait_returns_immediately() {
    let fake = fake(vec![not_found(), volume_response(VolumeState::Creating)]);
    let output = storctl(&fake.url, "volume create db1 1Gi --no-wait");
    assert_eq!(output.status.code(), Some(0), "{}", err(&output));
    assert_eq!(out(&output), "volume db1 is being created: 1.0 GiB on s1\n");
    assert_eq!(fake.requests.lock().unwrap().len(), 2);
}

#[test]
fn failed_volume_exits_with_1_and_prints_the_reason() {
    let mut failed = volume(VolumeState::Failed);
    failed.reason = "pool sp01 on s1 is full".into();
    let fake = fake(vec![
        volume_response(VolumeState::Creating),
        (200, serde_json::to_string(&failed).unwrap()),
    ]);
    let output = storctl(&fake.url, "volume create db1 1Gi");
    assert_eq!(output.status.code(), Some(1), "{}", err(&output));
    assert!(
        err(&output).contains("pool sp01 on s1 is full"),
        "{}",
        err(&output)
    );
}

#[test]
fn delete_without_a_terminal_requires_yes() {
    let fake = fake(vec![volume_response(VolumeState::Healthy)]);
    let output = storctl(&fake.url, "volume delete db1");
    assert_eq!(output.status.code(), Some(2), "{}", err(&output));
    assert!(err(&output).contains("--yes"), "{}", err(&output));
    assert!(
        fake.requests
            .lock()
            .unwrap()
            .iter()
            .all(|r| r.starts_with("GET ")),
        "nothing was deleted"
    );

    let deleting = self::fake(vec![
        (200, "{}".into()),
        volume_response(VolumeState::Deleting),
        rejection(404)[0].clone(),
    ]);
    let output = storctl(&deleting.url, "volume delete db1 --yes");
    assert_eq!(output.status.code(), Some(0), "{}", err(&output));
    assert_eq!(out(&output), "volume db1 deleted\n");
    assert_eq!(
        deleting.requests.lock().unwrap()[0],
        "DELETE /api/v1/volumes/db1 HTTP/1.1"
    );
}

fn attached(state: AttachmentState) -> (u16, String) {
    let mut volume = volume(VolumeState::Healthy);
    volume.attachments.push(Attachment {
        volume: "db1".into(),
        node: "k1".into(),
        transport: "fuse".into(),
        read_only: false,
        shared: false,
        role: stor_api::objects::AttachmentRole::Serving,
        device: "/dev/stor/db1".into(),
        nbd_uri: String::new(),
        epoch: 1,
        state,
        reason: String::new(),
        counters: Counters::default(),
    });
    (200, serde_json::to_string(&volume).unwrap())
}

#[test]
fn force_names_the_fenced_node_and_requires_confirmation() {
    for line in [
        "volume delete db1 --force",
        "volume detach db1 --force",
        "volume detach db1 --node k1 --force",
    ] {
        let fake = fake(vec![attached(AttachmentState::Attached)]);
        let output = storctl(&fake.url, line);
        assert_eq!(output.status.code(), Some(2), "{line}: {}", err(&output));
        for word in ["node k1", "/dev/stor/db1", "is lost", "--force --yes"] {
            assert!(err(&output).contains(word), "{line}: {word}: {}", err(&output));
        }
        assert!(
            fake.requests
                .lock()
                .unwrap()
                .iter()
                .all(|r| r.starts_with("GET "))
        );
    }
}

#[test]
fn offline_node_is_fenced_without_confirmation() {
    let fake = fake(vec![
        attached(AttachmentState::Unknown),
        (200, "{}".into()),
        volume_response(VolumeState::Healthy),
    ]);
    let output = storctl(&fake.url, "volume detach db1 --node k1 --force");
    assert_eq!(output.status.code(), Some(0), "{}", err(&output));
}

#[test]
fn removing_controllers_and_classes_requires_confirmation() {
    let class = r#"{"name":"fast","replicas":2,"tags":[],"volumes":3,"revision":1}"#;
    for (line, body, word) in [
        ("controller remove c1", r#"{"items":[]}"#, "permanently"),
        ("class delete fast", class, "3 volumes"),
    ] {
        let fake = fake(vec![(200, body.into())]);
        let output = storctl(&fake.url, line);
        assert_eq!(output.status.code(), Some(2), "{line}: {}", err(&output));
        assert!(err(&output).contains(word), "{line}: {}", err(&output));
        assert!(
            fake.requests
                .lock()
                .unwrap()
                .iter()
                .all(|r| r.starts_with("GET "))
        );
    }
}

#[test]
fn delete_and_detach_print_one_json_document() {
    let not_found = rejection(404)[0].clone();
    let deleted = fake(vec![(200, "{}".into()), not_found]);
    let output = storctl(&deleted.url, "volume delete db1 --yes -o json");
    let printed: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        printed,
        serde_json::json!({"kind": "volume", "name": "db1", "result": "deleted"})
    );
    let detached = fake(vec![(200, "{}".into()), volume_response(VolumeState::Healthy)]);
    let output = storctl(&detached.url, "volume detach db1 --node k1 -o json");
    let printed: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        printed,
        serde_json::json!({"kind": "volume", "name": "db1", "node": "k1", "result": "detached"})
    );
}

#[test]
fn list_distinguishes_unknown_node_from_node_without_volumes() {
    let not_found = fake(rejection(404));
    let output = storctl(&not_found.url, "volume list --node nope");
    assert_eq!(output.status.code(), Some(3), "{}", err(&output));
    let node = r#"{"name":"k1","address":"a","kind":"diskless","state":"online","properties":{},"transports":[],"revision":1}"#;
    let empty = fake(vec![(200, node.into()), (200, r#"{"items":[]}"#.into())]);
    let output = storctl(&empty.url, "volume list --node k1");
    assert_eq!(
        (output.status.code(), err(&output).as_str()),
        (Some(0), "no volumes on node k1\n")
    );
}

#[test]
fn usage_line_omits_options_set_in_the_environment() {
    let output = storctl("http://127.0.0.1:9", "volume attach");
    assert_eq!(output.status.code(), Some(2));
    assert!(
        err(&output).contains("Usage: storctl volume attach"),
        "{}",
        err(&output)
    );
    assert!(!err(&output).contains("--url"), "{}", err(&output));
}

#[test]
fn quickstart_rejects_dry_run() {
    let dir = tempfile::tempdir().unwrap();
    let cluster_dir = dir.path().join("q");
    let output = storctl(
        "http://127.0.0.1:9",
        &format!("quickstart --dry-run --dir {}", cluster_dir.display()),
    );
    assert_eq!(output.status.code(), Some(2), "{}", err(&output));
    assert!(!cluster_dir.exists());
}

#[test]
fn dry_run_prints_the_plan_and_changes_nothing() {
    let plan = r#"{"steps":["create volume db1"],"placement":[{"node":"s1","pool":"sp01","chosen":true,"reason":""}]}"#;
    let fake = fake(vec![not_found(), (200, plan.into())]);
    let output = storctl(&fake.url, "volume create db1 1Gi --dry-run");
    assert_eq!(output.status.code(), Some(0), "{}", err(&output));
    assert!(
        out(&output).starts_with("would create volume db1\n"),
        "{}",
        out(&output)
    );
    assert_eq!(
        *fake.requests.lock().unwrap(),
        [
            "GET /api/v1/volumes/db1 HTTP/1.1",
            "POST /api/v1/volumes?dry_run=true HTTP/1.1"
        ]
    );
}

#[test]
fn rejected_placement_lists_every_node() {
    let mut problem = problem(422);
    problem.kind = "urn:stor:problem:no-placement".into();
    problem.title = "no room for volume db1".into();
    problem.placement = vec![PlacementVerdict {
        node: "s2".into(),
        pool: "sp01".into(),
        chosen: false,
        reason: "no tag nvme".into(),
    }];
    let fake = fake(vec![not_found(), (422, serde_json::to_string(&problem).unwrap())]);
    let output = storctl(&fake.url, "volume create db1 1Gi --tag nvme");
    assert_eq!(output.status.code(), Some(1), "{}", err(&output));
    assert!(
        err(&output).contains("  s2    sp01  no      no tag nvme\n"),
        "{}",
        err(&output)
    );
}

#[test]
fn detach_without_node_fails_if_volume_is_not_attached() {
    let fake = fake(vec![volume_response(VolumeState::Healthy)]);
    let output = storctl(&fake.url, "volume detach db1");
    assert_eq!(output.status.code(), Some(3), "{}", err(&output));
    assert_eq!(err(&output), "error: volume db1 is not attached\n");
}

#[test]
fn empty_list_prints_a_json_page_or_no_table() {
    let fake = fake(vec![(200, r#"{"items":[]}"#.into())]);
    let output = storctl(&fake.url, "volume list -o json");
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap(),
        serde_json::json!({"items": []})
    );
    assert_eq!(err(&output), "");
    let output = storctl(&fake.url, "volume list");
    assert_eq!((out(&output).as_str(), output.status.code()), ("", Some(0)));
    assert!(err(&output).contains("storctl volume create"), "{}", err(&output));
}

#[test]
fn output_has_no_colour_without_a_terminal() {
    let fake = fake(vec![(
        200,
        serde_json::json!({"items": [volume(VolumeState::Healthy)]}).to_string(),
    )]);
    let output = storctl(&fake.url, "volume list");
    assert!(!out(&output).contains('\u{1b}'), "{}", out(&output));
    assert!(out(&output).contains("healthy"), "{}", out(&output));
}

#[test]
fn completion_script_is_printed_for_every_shell() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let output = storctl("http://127.0.0.1:9", &format!("completion {shell}"));
        assert_eq!(output.status.code(), Some(0), "{}", err(&output));
        assert!(out(&output).contains("storctl"), "{shell}");
    }
}

#[test]
fn json_failure_is_one_document_on_standard_error() {
    let mut problem = problem(409);
    problem.kind = "urn:stor:problem:in-use".into();
    problem.title = "volume db1 is in use".into();
    problem.remedy = "detach it first".into();
    let fake = fake(vec![(409, serde_json::to_string(&problem).unwrap())]);
    let document = |line: &str| {
        let output = storctl(&fake.url, line);
        assert_eq!(out(&output), "", "{line}");
        let document: serde_json::Value = serde_json::from_str(&err(&output)).unwrap();
        assert_eq!(document["exit_status"], output.status.code().unwrap(), "{line}");
        document
    };
    let rejected = document("volume delete db1 --yes -o json");
    assert_eq!(
        (&rejected["type"], &rejected["status"]),
        (&problem.kind.into(), &409.into())
    );
    assert_eq!(rejected["remedy"], "detach it first");
    assert_eq!(rejected["exit_status"], 4);
    let usage = document("volume create -o json db1");
    assert_eq!(usage["type"], "urn:stor:problem:usage");
    assert!(usage.get("status").is_none(), "no request was sent: {usage}");
    assert_eq!(usage["remedy"], "try '--help'", "{usage}");
    let twice = document("node set s1 --property a=1 --property a=2 --output=json");
    assert_eq!(
        twice["title"],
        "the property \"a\" is given more than once; give each key one value"
    );
    let yaml = storctl(&fake.url, "volume create db1 0 -o yaml");
    assert!(
        err(&yaml).starts_with("type: urn:stor:problem:usage\n"),
        "{}",
        err(&yaml)
    );
}

fn disks(in_use: &str) -> (u16, String) {
    let disk = serde_json::json!({
        "node": "s1", "path": "/dev/sdb", "size_bytes": 1 << 30, "model": "M", "serial": "S1", "rotational": false,
        "in_use": in_use, "wipeable": !in_use.is_empty(),
    });
    (
        200,
        serde_json::json!({ "items": [disk], "next": null }).to_string(),
    )
}

/// A disk that was reported empty may contain data by the time the node creates the pool.
#[test]
fn wipe_is_disabled_if_the_prompt_listed_no_disks() {
    let fake = fake([vec![disks("")], rejection(404)].concat());
    let given = "pool create fast --node s1 --device /dev/sdb --wipe";
    assert_eq!(storctl(&fake.url, given).status.code(), Some(3));
    assert!(fake.requests.lock().unwrap().last().unwrap().starts_with("POST"));
    let body = fake.body.lock().unwrap().clone();
    assert!(body.contains(r#""wipe":false"#), "{body}");
}

#[test]
fn wipe_confirmation_hint_repeats_the_full_command() {
    let fake = fake(vec![disks("has a signature (xfs)")]);
    let given = "pool create fast --node s1 --device /dev/sdb --lvm-thin vg/thin --tag nvme --tag gen4 --overprovision 2.5 --wipe";
    let output = storctl(&fake.url, given);
    assert_eq!(output.status.code(), Some(2));
    let stderr = err(&output);
    assert!(stderr.contains(&format!("storctl {given} --yes")), "{stderr}");
    assert!(
        stderr.contains("/dev/sdb (1.0 GiB) M S1 has a signature (xfs)"),
        "{stderr}"
    );
}

#[test]
fn wipe_on_several_nodes_is_confirmed_once_before_any_change() {
    let (blank, used) = (disks(""), disks("has a signature (xfs)"));
    let fake = fake(vec![blank, used]);
    let given = "pool create fast --node s1,s2,s3 --device /dev/sdb --wipe";
    let output = storctl(&fake.url, given);
    assert_eq!(output.status.code(), Some(2));
    let stderr = err(&output);
    for text in [
        "node s2: /dev/sdb",
        "node s3: /dev/sdb",
        &format!("storctl {given} --yes"),
    ] {
        assert!(stderr.contains(text), "{stderr}");
    }
    assert!(!stderr.contains("node s1:"), "{stderr}");
    assert!(
        fake.requests
            .lock()
            .unwrap()
            .iter()
            .all(|line| line.starts_with("GET"))
    );
}

#[test]
fn wipe_on_several_nodes_is_disabled_if_the_prompt_listed_no_disks() {
    let fake = fake([vec![disks(""), disks("")], rejection(404)].concat());
    let given = "pool create fast --node s1,s2 --device /dev/sdb --wipe";
    assert_eq!(storctl(&fake.url, given).status.code(), Some(3));
    let body = fake.body.lock().unwrap().clone();
    assert!(
        body.contains(r#""node":"s2""#) && body.contains(r#""wipe":false"#),
        "{body}"
    );
}

fn backup_job(state: &str) -> (u16, String) {
    let job = serde_json::json!({
        "id": "j1", "kind": "verify", "state": state, "remote": "r", "volume": "db1", "name": "a", "nodes": [],
        "done_bytes": 0, "total_bytes": 0, "read_bytes": 0, "uploaded_bytes": 0, "created": "", "reason": "1 bad chunk",
    });
    (200, job.to_string())
}

#[test]
fn failed_backup_job_exits_with_1_and_prints_the_reason() {
    let controller = fake(vec![
        backup_job("queued"),
        backup_job("running"),
        backup_job("failed"),
    ]);
    let output = storctl(&controller.url, "backup verify db1@a --remote r");
    assert_eq!((output.status.code(), out(&output).as_str()), (Some(1), ""));
    assert!(
        err(&output).contains("verification of db1@a failed\n  1 bad chunk"),
        "{}",
        err(&output)
    );
    let output = storctl(
        &controller.url,
        "backup verify db1@a --remote r --no-wait -o name",
    );
    assert_eq!(out(&output), "j1\n");
}
