//! Mirrors, requested runs and restores in place: what they confirm, and when they report success.

use serde_json::{Value, json};
use stor_api::objects::{Backup, BackupJob, LastBackup, Mirror, Schedule, VolumeState};

use super::{err, fake, out, storctl, volume};

fn with(object: impl serde::Serialize, fields: &Value) -> Value {
    let mut object = json!(object);
    object
        .as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    object
}

/// Runs `command` against `responses` and checks its exit status. Returns standard output and standard error.
#[track_caller]
fn run(command: &str, responses: &[Value], status: i32) -> (String, String) {
    let controller = fake(responses.iter().map(|body| (200, body.to_string())).collect());
    let output = storctl(&controller.url, command);
    assert_eq!(output.status.code(), Some(status), "{command}: {}", err(&output));
    if status == 2 {
        for request in &*controller.requests.lock().unwrap() {
            assert!(
                request.starts_with("GET") || request.contains("dry_run=true"),
                "{request}"
            );
        }
    }
    (out(&output), err(&output))
}

fn mirror(state: &str) -> Value {
    let fields = json!({
        "name": "db1", "state": state, "data_time": "2020-03-02T02:00:00Z", "reason": "s1 is offline",
        "properties": {"kubernetes/namespace": "shop", "kubernetes/claim": "data"},
    });
    with(Mirror::default(), &fields)
}

#[test]
fn dangerous_steps_show_their_plan_and_need_confirmation() {
    let fields = json!({"keep": 3, "steps": ["use old data"], "placement": []});
    let schedule_and_plan = [with(Schedule::default(), &fields)];
    for command in [
        "mirror promote --force --tenant t",
        "mirror rejoin --all",
        "mirror delete db1",
        "backup restore db1@a --into db1 --remote r",
        "schedule set n --keep 2",
    ] {
        let (_, error) = run(command, &schedule_and_plan, 2);
        assert!(error.contains("will use old data"), "{error}");
    }
    run("schedule set n --keep 4", &schedule_and_plan, 0);
}

#[test]
fn promotion_prints_manifests_only_if_it_completes() {
    for (items, options, status, message) in [
        (vec![mirror("primary")], "", 0, "data of 2020-03-02 02:00:00Z ("),
        (vec![mirror("standby")], "", 1, "db1 is standby: s1 is offline"),
        (vec![], "", 1, "mirror db1 was deleted"),
        (vec![mirror("promoting")], "--timeout 2s", 7, "no progress"),
    ] {
        let responses = [json!({"mirrors": [mirror("promoting")]}), json!({"items": items})];
        let (output, error) = run(&format!("mirror promote db1 {options}"), &responses, status);
        assert!(error.contains(message), "{error}");
        assert_eq!(output.starts_with("---"), status == 0, "{output}");
    }
}

#[test]
fn requested_run_succeeds_only_with_a_good_backup_of_each_volume() {
    let job = |kind: &str, state: &str| {
        let fields = json!({"kind": kind, "state": state, "remote": "r", "volume": "db1", "name": "n-1"});
        with(BackupJob::default(), &fields)
    };
    for (jobs, status) in [
        (vec![job("backup", "done")], 0),
        (vec![job("backup", "failed")], 1),
        (vec![job("backup", "done"), job("verify", "failed")], 1),
        (vec![], 1),
    ] {
        let responses = [
            json!({"schedule": "n", "run": "t", "name": "n-1", "volumes": ["db1"], "remote": "r"}),
            with(Schedule::default(), &json!({"state": "running", "last_run": "t"})),
            json!({"items": []}),
            json!(Schedule::default()),
            json!({"items": jobs}),
        ];
        run("schedule run n", &responses, status);
    }
}

#[test]
fn restore_in_place_names_the_snapshot_of_the_previous_content() {
    let restore = |state: &str, status| {
        let fields = json!({"state": state, "target": "db1", "snapshot": "old", "downloaded_bytes": 1 << 20});
        let responses = [
            json!({"items": []}),
            json!(volume(VolumeState::Healthy)),
            with(BackupJob::default(), &fields),
        ];
        run(
            "backup restore db1@a --into db1 --remote r --yes",
            &responses,
            status,
        )
    };
    let (output, _) = restore("done", 0);
    assert!(
        output.contains("1.0 MiB downloaded\nsnapshot db1@old"),
        "{output}"
    );
    assert!(restore("failed", 1).1.contains("snapshot rollback db1@old"));
}

#[test]
fn lists_show_protection_and_the_origin_of_backups() {
    let mut saved = volume(VolumeState::Healthy);
    let broken = with(
        &saved,
        &json!({"restore_incomplete": true, "restore_snapshot": "old"}),
    );
    saved.last_backup = Some(LastBackup::new(
        "r".into(),
        "a".into(),
        "2020-03-02T02:00:00Z".into(),
    ));
    saved.schedules = vec!["nightly".into()];
    let (list, _) = run("volume list", &[json!({"items": [saved, broken]})], 0);
    assert!(
        list.contains("days ago  nightly") && list.contains("restore-incomplete  1 of 1"),
        "{list}"
    );
    assert_eq!(list.matches("healthy").count(), 1, "{list}");
    let (text, _) = run("volume describe db1", &[broken], 0);
    assert!(text.contains("snapshot rollback db1@old`"), "{text}");
    for (clusters, is_shown) in [(["a", "a", ""], false), (["", "a", "b"], true)] {
        let items = clusters.map(|id| with(Backup::default(), &json!({"cluster_id": id})));
        let (list, _) = run("backup list --remote r", &[json!({"items": items})], 0);
        assert_eq!(list.contains("CLUSTER"), is_shown, "{list}");
    }
}
