//! The unix socket between an engine and the replica server of its own node.

use std::io::{Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stor_replication::ids::{Epoch, ReplicaId};
use stor_replication::volume_row::{EjectReason, ReplicaEntry, SyncState};
use stor_satellite_control::engine_control::{State, ToEngine};

use super::{Engine, Storage, directory, run, socket_transport, wait_for};

/// Two servers, of which the second is on the engine's node.
fn storage(dir: &Path) -> Storage {
    Storage {
        client: "s2",
        ..Storage::new(dir, 2)
    }
}

/// Forwards the engine's socket to that of its node's server. Returns the bytes that the server has sent.
fn record_replies(dir: &Path) -> Arc<Mutex<Vec<u8>>> {
    let (listener, target) = (
        UnixListener::bind(dir.join("data.sock")).unwrap(),
        dir.join("s2.sock"),
    );
    let replies = Arc::default();
    let recorded = Arc::clone(&replies);
    std::thread::spawn(move || {
        for engine in listener.incoming().flatten() {
            let server = UnixStream::connect(&target).unwrap();
            forward(&engine, &server, Arc::default());
            forward(&server, &engine, Arc::clone(&recorded));
        }
    });
    replies
}

fn forward(from: &UnixStream, to: &UnixStream, recorded: Arc<Mutex<Vec<u8>>>) {
    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
    std::thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            recorded.lock().unwrap().extend_from_slice(&buffer[..count]);
            _ = to.write_all(&buffer[..count]);
        }
        _ = to.shutdown(std::net::Shutdown::Both);
    });
}

fn write_and_read(engine: &Engine) {
    run(
        "qemu-io",
        &[
            "-f",
            "raw",
            "-c",
            "write -P 7 0 4M",
            "-c",
            "read -P 7 0 4M",
            &engine.uri(),
        ],
    );
}

/// Whether all data of a read crosses the socket, in plaintext.
fn reads_locally(engine: &Engine, replies: &Mutex<Vec<u8>>) -> bool {
    replies.lock().unwrap().clear();
    write_and_read(engine);
    let mut replies = replies.lock().unwrap();
    replies.retain(|byte| *byte == 7);
    replies.len() >= 4 << 20
}

#[test]
fn local_replica_serves_reads_in_plaintext() {
    let dir = directory();
    let (storage, replies) = (storage(dir.path()), record_replies(dir.path()));
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    assert!(reads_locally(&engine, &replies));
    storage.reopen(1);
    assert!(reads_locally(&engine, &replies));
    assert!(engine.stop(), "the shutdown was not clean");
}

#[test]
fn replica_added_to_the_engines_node_takes_over_the_reads() {
    let dir = directory();
    let (storage, replies) = (storage(dir.path()), record_replies(dir.path()));
    let mut row = storage.row();
    let added = ReplicaEntry {
        joined: None,
        state: SyncState::Stale {
            since: None,
            reason: EjectReason::New,
        },
        ..row.replicas.remove(&ReplicaId(2)).unwrap()
    };
    let mut engine = Engine::start(dir.path(), &storage, row);
    engine.wait_serving();
    engine.row.replicas.insert(ReplicaId(2), added);
    engine.row.revision += 1;
    let mut config = engine.config.clone().unwrap();
    config.row = engine.row.clone();
    engine.send(&ToEngine::Configure(Box::new(config)));
    wait_for("a local read", || {
        engine.receive();
        (engine.row.in_sync().count() == 2 && reads_locally(&engine, &replies)).then_some(())
    });
}

#[test]
fn missing_or_stale_socket_falls_back_to_tcp() {
    let dir = directory();
    let storage = storage(dir.path());
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    write_and_read(&engine);
    drop(UnixListener::bind(dir.path().join("data.sock")).unwrap());
    storage.reopen(1);
    write_and_read(&engine);
    assert!(engine.stop(), "the shutdown was not clean");
}

#[test]
fn local_engine_needs_a_token_for_its_epoch() {
    let dir = directory();
    let (storage, replies) = (storage(dir.path()), record_replies(dir.path()));
    let mut row = storage.row();
    row.replicas.remove(&ReplicaId(1));
    let token = storage.attach_token(Epoch(2), Duration::ZERO);
    let mut engine = Engine::start_with(dir.path(), &storage, row, token, socket_transport);
    wait_for("the rejection", || {
        engine.receive();
        let report = engine.report.as_ref()?;
        assert_ne!(report.state, State::Serving);
        report
            .reason
            .contains("the token is for a different epoch")
            .then_some(())
    });
    assert!(!replies.lock().unwrap().is_empty());
}
