//! Confirmations and dry runs.

use super::*;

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
        volume_response(VolumeState::Healthy),
        (200, "{}".into()),
        volume_response(VolumeState::Deleting),
        rejection(404)[0].clone(),
    ]);
    let output = storctl(&deleting.url, "volume delete db1 --yes");
    assert_eq!(output.status.code(), Some(0), "{}", err(&output));
    assert_eq!(out(&output), "volume db1 deleted\n");
    assert_eq!(
        deleting.requests.lock().unwrap()[1],
        "DELETE /api/v1/volumes/db1 HTTP/1.1"
    );
}

#[test]
fn force_names_the_fenced_node_and_requires_confirmation() {
    for line in [
        "volume delete db1 --force",
        "volume detach db1 --force",
        "volume detach db1 --node k1 --force",
    ] {
        let message = "Volume db1 is attached on node k1 as /dev/stor/db1. Unwritten data is lost.";
        let consequences = [serde_json::json!({"kind": "interrupts-io", "message": message})];
        let plan = serde_json::json!({"steps": [], "placement": [], "consequences": consequences});
        let fake = fake(vec![attached(AttachmentState::Attached), (200, plan.to_string())]);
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
                .all(|r| r.starts_with("GET ") || r.contains("dry_run=true"))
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
