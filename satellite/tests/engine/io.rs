//! Reads and writes, also across the end of an engine or a server.

use super::*;

#[test]
fn written_data_reaches_every_replica_and_reads_back() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    let image = dir.path().join("image");
    let bytes: Vec<u8> = (0..SIZE / 8)
        .flat_map(|n| (n.wrapping_mul(0x9e37_79b9_7f4a_7c15)).to_le_bytes())
        .collect();
    std::fs::write(&image, &bytes).unwrap();
    let read_back = dir.path().join("back");
    run("nbdcopy", &[image.to_str().unwrap(), &engine.uri()]);
    run("nbdcopy", &[&engine.uri(), read_back.to_str().unwrap()]);
    assert!(
        std::fs::read(&read_back).unwrap() == bytes,
        "the data read back differs from the data written"
    );
    assert!(engine.stop(), "the shutdown was not clean");
    for spec in &storage.specs {
        assert!(
            std::fs::read(&spec.data).unwrap() == bytes,
            "{} differs",
            spec.data.display()
        );
    }
}

#[test]
fn requests_on_connection_abandoned_by_kernel_are_not_started() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let token = storage.attach_token(Epoch(1), Duration::ZERO);
    let mut engine = Engine::start_with(dir.path(), &storage, storage.row(), token, |path| {
        Transport::Nbd { path }
    });
    engine.wait_serving();
    let mut slow = engine.client();
    slow.write(0, &[1; 4096]).unwrap();
    engine.pause(true);
    slow.send_write(0, &[2; 4096]).unwrap();
    // The kernel closes the connection when a request times out, and resends the request on another
    // connection.
    slow.stream().shutdown(Shutdown::Both).unwrap();
    engine.pause(false);
    let mut next = engine.client();
    next.write(4096, &[3; 4096]).unwrap();
    let mut found = [0; 4096];
    next.read(0, &mut found).unwrap();
    assert_eq!(
        found[0], 1,
        "the engine executed a stale request from a closed connection"
    );
    drop((slow, next));
    assert!(engine.stop(), "the shutdown was not clean");
}

#[test]
fn rejected_write_consumes_payload_and_keeps_connection_usable() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 1);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    let (client, mut other) = (engine.client(), engine.client());
    let mut stream = client.into_stream();
    let mut expect_rejection = |offset: u64, length: u32, error: u32| {
        let mut request = vec![0x25, 0x60, 0x95, 0x13, 0, 0, 0, 1];
        request.extend(7_u64.to_be_bytes());
        request.extend(offset.to_be_bytes());
        request.extend(length.to_be_bytes());
        request.resize(request.len() + length as usize - 1, 0x5a);
        stream.write_all(&request).unwrap();
        // The payload exceeds the socket's buffer, so the engine has read the header by now. A reply to it would
        // be sent before the reply to this flush.
        other.flush().unwrap();
        let mut reply = [0; 16];
        let early = rustix::net::recv(&stream, &mut reply, rustix::net::RecvFlags::DONTWAIT);
        assert_eq!(
            early,
            Err(rustix::io::Errno::AGAIN),
            "the engine replied before the end of the payload"
        );
        stream.write_all(&[0x5a]).unwrap();
        stream.read_exact(&mut reply).unwrap();
        assert_eq!(reply[4..8], error.to_be_bytes());
        assert_eq!(reply[8..], 7_u64.to_be_bytes());
    };
    // Past the end, unaligned, longer than the largest payload, and longer than the volume.
    expect_rejection(SIZE, 4 << 20, 28);
    expect_rejection(1, 4 << 20, 22);
    expect_rejection(0, 40 << 20, 22);
    expect_rejection(0, 80 << 20, 28);
    expect_rejection(SIZE, 1 << 20, 28);
    let mut found = [1; 4096];
    other.read(0, &mut found).unwrap();
    assert_eq!(found, [0; 4096]);
    drop((stream, other));
    assert!(engine.stop(), "the shutdown was not clean");
}

#[test]
fn fio_verifies_data_at_low_and_high_queue_depth() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    let uri = format!("--uri={}", engine.uri());
    let common = [
        "--ioengine=nbd",
        &uri,
        "--name=verify",
        "--rw=randwrite",
        "--size=64m",
        "--verify=crc32c",
    ];
    for depth in ["--iodepth=1", "--iodepth=32"] {
        let mut args: Vec<&str> = common.to_vec();
        args.extend([
            depth,
            "--bsrange=4k-64k",
            "--io_size=32m",
            "--verify_fatal=1",
            "--verify_state_save=0",
            "--end_fsync=1",
            "--bs_unaligned=0",
        ]);
        args.push("--blockalign=4k");
        run("fio", &args);
    }
    assert!(engine.stop(), "the shutdown was not clean");
    let first = std::fs::read(&storage.specs[0].data).unwrap();
    assert!(
        first == std::fs::read(&storage.specs[1].data).unwrap(),
        "replicas differ"
    );
}

#[test]
fn killed_engine_is_replaced_under_new_epoch() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    run("qemu-io", &["-f", "raw", "-c", "write -P 7 0 1M", &engine.uri()]);
    engine.child.kill().unwrap();
    let mut row = engine.row.clone();
    drop(engine);
    row.view.epoch = Epoch(2);
    row.revision += 1;
    row.clean_before = false;
    let mut engine = Engine::start(dir.path(), &storage, row);
    engine.wait_serving();
    run("qemu-io", &["-f", "raw", "-c", "read -P 7 0 1M", &engine.uri()]);
    assert!(engine.stop(), "the shutdown was not clean");
}

#[test]
fn replica_is_not_served_while_another_server_holds_its_files() {
    let dir = directory();
    let storage = Storage::new(dir.path(), 1);
    let first = storage.servers.into_iter().next().unwrap();
    let spec = storage.specs[0].clone();
    let second = Server::start("127.0.0.1:0".parse().unwrap(), Peers::default()).unwrap();
    second.set(vec![spec.clone()]);
    // This is long enough for the second server to retry opening the replica several times.
    for _ in 0..100 {
        std::thread::sleep(Duration::from_millis(5));
        assert!(
            second
                .report()
                .iter()
                .all(|replica| replica.state == ReplicaState::Opening),
            "{:?}",
            second.report()
        );
    }
    first.set(Vec::new());
    wait_for("the second server to open the replica", || {
        second
            .report()
            .iter()
            .any(|replica| replica.state == ReplicaState::Ready)
            .then_some(())
    });
}

/// One receive holds a thousand requests. Started together, these would overflow the queues of the replicas.
#[test]
fn burst_of_reads_stays_within_the_limits_while_its_client_does_not_read() {
    const LEN: usize = 1 << 20;
    const COUNT: u64 = 600;
    let dir = directory();
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    let (mut burst, mut other) = (engine.client().into_stream(), engine.client());
    other.write(0, &vec![7; LEN]).unwrap();
    let request = |cookie: u64| {
        let header = [0x25, 0x60, 0x95, 0x13, 0, 0, 0, 0];
        [
            &header[..],
            &cookie.to_be_bytes(),
            &[0; 8],
            &LEN.to_be_bytes()[4..],
        ]
        .concat()
    };
    burst
        .write_all(&(0..COUNT).flat_map(request).collect::<Vec<u8>>())
        .unwrap();
    let mut reply = vec![0; 16 + LEN];
    burst.read_exact(&mut reply).unwrap();
    // This write overlaps the reads, so it waits for all that have started.
    other.write(0, &vec![7; LEN]).unwrap();
    let status = std::fs::read_to_string(format!("/proc/{}/status", engine.child.id())).unwrap();
    let peak = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .unwrap();
    let peak_kib: u64 = peak.trim_end_matches("kB").trim().parse().unwrap();
    assert!(peak_kib < 256 << 10, "the engine has used {peak_kib} KiB");
    for _ in 1..COUNT {
        burst.read_exact(&mut reply).unwrap();
        assert_eq!((&reply[4..8], reply[16], reply[15 + LEN]), (&[0; 4][..], 7, 7));
    }
    drop((burst, other));
    assert!(engine.stop(), "the shutdown was not clean");
}
