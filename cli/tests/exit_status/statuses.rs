//! The exit status of each kind of result.

use super::*;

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
fn detach_without_node_fails_if_volume_is_not_attached() {
    let fake = fake(vec![volume_response(VolumeState::Healthy)]);
    let output = storctl(&fake.url, "volume detach db1");
    assert_eq!(output.status.code(), Some(3), "{}", err(&output));
    assert_eq!(err(&output), "error: volume db1 is not attached\n");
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
