//! Tokens, TLS and connections that never authenticate.

use super::*;

#[test]
fn engine_reports_invalid_token_and_waits_for_valid_one() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let before: Vec<_> = storage.specs.iter().map(superblock).collect();
    let hour = Duration::from_hours(1);
    let expired = storage.attach_token(Epoch(1), hour);
    let mut engine = Engine::start_with(dir.path(), &storage, storage.row(), expired, socket_transport);
    for (token, expected_reason) in [
        (AttachToken::default(), "no token was presented"),
        (
            storage.attach_token(Epoch(2), Duration::ZERO),
            "the token is for a different epoch",
        ),
        (storage.attach_token(Epoch(1), hour), "the token has expired"),
    ] {
        engine.renew_token(token);
        while engine
            .report
            .as_ref()
            .is_none_or(|report| !report.reason.contains(expected_reason))
        {
            engine.receive();
        }
        let report = engine.report.clone().unwrap();
        assert_eq!(report.state, State::Starting, "{report:?}");
        // The reason comes from the replica that responded first.
        assert!(report.reason.contains("rejects the attach token"), "{report:?}");
    }
    let after: Vec<_> = storage.specs.iter().map(superblock).collect();
    assert!(before == after, "a rejected Open changed a superblock");
    engine.renew_token(storage.attach_token(Epoch(1), Duration::ZERO));
    engine.wait_serving();
    assert!(engine.stop(), "the shutdown was not clean");
}

/// A peer that accepts the connection gets the same timeout as if there were no TLS handshake, and the
/// replica's last rejection is still reported. A restarting process accepts connections shortly before it can
/// respond.
#[test]
fn peer_counts_as_reachable_before_tls_handshake_completes() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 1);
    let expired = storage.attach_token(Epoch(1), Duration::from_hours(1));
    let mut engine = Engine::start_with(dir.path(), &storage, storage.row(), expired, socket_transport);
    let is_rejected = |engine: &Engine| {
        let report = engine.report.as_ref();
        report.is_some_and(|report| report.reason.contains("rejects the attach token"))
    };
    while !is_rejected(&engine) {
        engine.receive();
    }
    // Point the engine at a listener that accepts connections but never sends anything.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    engine.set_replica_address(listener.local_addr().unwrap());
    // The delays between these connection attempts are longer than the engine's report interval.
    for _ in 0..6 {
        drop(wait_for("a connection", || listener.accept().ok()));
    }
    engine.set_replica_address(storage.servers[0].address());
    engine.renew_token(storage.attach_token(Epoch(2), Duration::ZERO));
    let reason = |engine: &Engine| engine.report.as_ref().unwrap().reason.clone();
    while !reason(&engine).contains("the token is for a different epoch") {
        engine.receive();
        assert!(is_rejected(&engine), "{:?}", engine.report);
    }
    engine.renew_token(storage.attach_token(Epoch(1), Duration::ZERO));
    engine.wait_serving();
    assert!(engine.stop(), "the shutdown was not clean");
}

/// No controller may be available to renew the token, and an attached volume must survive a restart of a
/// replica's satellite.
#[test]
fn expired_token_reopens_previously_opened_epoch() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    engine.renew_token(storage.attach_token(Epoch(1), Duration::from_hours(24)));
    storage.reopen(0);
    run(
        "qemu-io",
        &["-f", "raw", "-c", "write -P 7 0 1M", "-c", "flush", &engine.uri()],
    );
    assert!(
        engine.stop(),
        "the shutdown was not clean, or a replica was removed"
    );
}

/// The agent may be down during the rotation, so the engine must reload its credentials without it.
#[test]
fn running_engine_survives_ca_rotation() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    let new_ca = CertificateAuthority::generate().unwrap();
    issue_credentials(&new_ca, "k1")
        .store(&dir.path().join("identity.pem"))
        .unwrap();
    wait_for("the new certificate to be read", || {
        let log = std::fs::read_to_string(dir.path().join("engine.log")).unwrap();
        (log.matches("loaded the node's certificate for new connections")
            .count()
            == 2)
            .then_some(())
    });
    for (trust, spec) in storage.trusts.iter().zip(&storage.specs) {
        trust
            .replace(issue_credentials(&new_ca, &format!("s{}", spec.replica)))
            .unwrap();
    }
    run("qemu-io", &["-f", "raw", "-c", "write -P 6 0 1M", &engine.uri()]);
    storage.reopen(0);
    let commands = ["-c", "read -P 6 0 1M", "-c", "write -P 7 0 1M", "-c", "flush"];
    run(
        "qemu-io",
        &[&["-f", "raw"], &commands[..], &[&engine.uri()]].concat(),
    );
    assert!(
        engine.stop(),
        "the shutdown was not clean, or a replica was removed"
    );
}

#[test]
fn plaintext_connections_replicate_data() {
    let dir = directory();
    let mut storage = Storage::new(dir.path(), 2);
    storage.plaintext = true;
    for server in &storage.servers {
        server.peers().set_plain(true);
    }
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    let commands = [
        "-c",
        "write -P 7 0 9M",
        "-c",
        "write -P 8 512 5k",
        "-c",
        "read -P 7 1M 8M",
    ];
    run(
        "qemu-io",
        &[&["-f", "raw"], &commands[..], &[&engine.uri()]].concat(),
    );
    assert!(engine.stop(), "the shutdown was not clean");
    let first = std::fs::read(&storage.specs[0].data).unwrap();
    assert!(first[512..5632].iter().all(|byte| *byte == 8));
    assert!(
        first == std::fs::read(&storage.specs[1].data).unwrap(),
        "replicas differ"
    );
}

/// Any host that can reach the port can open unauthenticated connections.
#[test]
fn unauthenticated_connection_flood_does_not_block_engine() {
    let is_conclusive = (0..10).any(|_| evicts_only_oldest_unauthenticated_connections());
    assert!(is_conclusive, "no attempt ended before the handshake timeout");
}

/// Returns `false` if the attempt took so long that the handshake timeout may have closed the connections.
/// Such an attempt proves nothing about eviction.
fn evicts_only_oldest_unauthenticated_connections() -> bool {
    // The replica server's handshake timeout is 5 s.
    const BEFORE_TIMEOUT: Duration = Duration::from_secs(4);
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    let connect = || TcpStream::connect(storage.servers[0].address()).unwrap();
    let mut connections: Vec<TcpStream> = (0..300).map(|_| connect()).collect();
    let connected = Instant::now();
    // The newest connections evict the oldest ones long before the handshake timeout.
    connections[0]
        .set_read_timeout(Some(Duration::from_secs(30)))
        .unwrap();
    assert_eq!(connections[0].read(&mut [0]).unwrap(), 0);
    let evicted_early = connected.elapsed() < BEFORE_TIMEOUT;
    storage.reopen(0);
    run("qemu-io", &["-f", "raw", "-c", "write -P 7 0 1M", &engine.uri()]);
    assert!(
        engine.stop(),
        "the shutdown was not clean, or a replica was removed"
    );
    // The newest connection is still open.
    connections[299].set_nonblocking(true).unwrap();
    let read = connections[299].read(&mut [0]).map_err(|error| error.kind());
    let is_open = read == Err(std::io::ErrorKind::WouldBlock);
    assert!(
        is_open || connected.elapsed() >= BEFORE_TIMEOUT,
        "the newest connection was closed: {read:?}"
    );
    evicted_early && is_open
}
