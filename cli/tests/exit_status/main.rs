//! Tests of the exit statuses and output streams of the real binary against a fake controller. Scripts depend
//! on both.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

mod confirmation;
mod output;
mod protection;
mod scripts;
mod scrubs;
mod statuses;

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
///
/// A dry run takes the next response only if that is a plan. Otherwise it is not recorded, and gets an empty plan or the
/// refusal that the request itself will get.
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
        let mut index = 0;
        loop {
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
            let (request, empty_plan) = (
                text.lines().next().unwrap(),
                (200, r#"{"steps":[],"placement":[]}"#.to_owned()),
            );
            let mut response = &responses[index.min(responses.len() - 1)];
            if !request.contains("dry_run=true") || response.1.contains(r#""steps""#) {
                index += 1;
                log.lock().unwrap().push(request.to_owned());
                text.split_once("\r\n\r\n")
                    .unwrap()
                    .1
                    .clone_into(&mut sent.lock().unwrap());
            } else if !(400..500).contains(&response.0) {
                response = &empty_plan;
            }
            let (status, body) = response;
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
        fill: None,
        view_ends: None,
        scrub: None,
        replicas: vec![Replica {
            claim: None,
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
        sector_size: 4096,
        encrypted: false,
        wrapped_key: None,
        key_name: None,
        key_since: None,
        tenant_limits: stor_api::objects::Limits::default(),
        open_on: Vec::new(),
        idle_on: Vec::new(),
        offline_running: Vec::new(),
        offline_writing: Vec::new(),
        offline_unused: Vec::new(),
        growing_on: Vec::new(),
        retired: false,
        protected: false,
        checksums: stor_api::objects::ChecksumStatus::default(),
        locality: None,
        last_backup: None,
        schedules: Vec::new(),
        standby: false,
        restore_incomplete: false,
        restore_snapshot: None,
        effective_limits: None,
        rules: None,
        outdated_rules: Vec::new(),
        target: None,
        deleted: None,
        overwritten: Vec::new(),
        former_names: Vec::new(),
    }
}

fn volume_response(state: VolumeState) -> (u16, String) {
    (200, serde_json::to_string(&volume(state)).unwrap())
}

fn attached(state: AttachmentState) -> (u16, String) {
    let mut volume = volume(VolumeState::Healthy);
    volume.attachments.push(Attachment {
        claim: None,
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
