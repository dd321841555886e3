//! Tests of the API for snapshot schedules.

use serde_json::{Value, json};
use stor_api::calls::{self, Call};
use stor_api::objects::{Schedule, ScheduleSpec, ScheduleState, TokenRole};

use crate::access::{bearer, token};
use crate::controllers::{cluster, storage};

/// A valid request, with the fields of `changes` replaced.
pub(crate) fn spec(changes: &Value) -> ScheduleSpec {
    let mut spec = json!({"name": "yearly", "cron": "0  2 1 1 *", "selector": {"tier": "db"}, "keep": 3});
    spec.as_object_mut()
        .unwrap()
        .extend(changes.as_object().unwrap().clone());
    serde_json::from_value(spec).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedule_is_validated_created_and_deleted() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    for (changes, expected) in [
        (json!({"name": "n".repeat(50)}), "invalid schedule name"),
        (json!({"cron": "0 2 * *"}), "expected 5 fields"),
        (json!({"cron": "0 2 30 2 *"}), "matches no date"),
        (json!({"keep": 0}), "must keep 1 to 1000"),
        (json!({"keep_daily": 998}), "must keep 1 to 1000"),
        (json!({"class": "gold"}), "exactly one of"),
        (json!({"selector": {}}), "exactly one of"),
        (json!({"selector": {"tier": ""}}), "no valid value"),
        (json!({"selector": {}, "volume": "db9"}), "volume db9 not found"),
    ] {
        let error = client
            .send(calls::create_schedule(&spec(&changes)))
            .await
            .unwrap_err();
        assert!(
            error.problem().unwrap().title.contains(expected),
            "{changes}: {error:?}"
        );
    }
    let valid = spec(&json!({}));
    assert_eq!(
        client
            .send(calls::create_schedule(&valid).dry_run())
            .await
            .unwrap()
            .steps
            .len(),
        1
    );
    assert_eq!(client.schedules().await.unwrap().first(), None);
    let created = client.send(calls::create_schedule(&valid)).await.unwrap();
    assert_eq!(
        (created.cron.as_str(), created.state),
        ("0 2 1 1 *", ScheduleState::Empty)
    );
    assert_eq!(
        client
            .send(calls::create_schedule(&valid))
            .await
            .unwrap()
            .revision,
        created.revision
    );
    assert!(
        client
            .send(calls::create_schedule(&spec(&json!({"keep": 4}))))
            .await
            .is_err()
    );
    let audit = client.audit().await.unwrap();
    assert!(audit.iter().any(|entry| entry.change == "create-schedule yearly"));

    client
        .send(calls::delete_schedule("yearly").dry_run())
        .await
        .unwrap();
    assert_eq!(client.schedules().await.unwrap().len(), 1);
    client.send(calls::delete_schedule("yearly")).await.unwrap();
    assert!(client.schedule("yearly").await.is_err());
}

fn change(name: &str, fields: Value) -> Call<Schedule> {
    calls::change_schedule(name, &serde_json::from_value(fields).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_is_validated_and_keeps_the_other_settings() {
    let (_root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let created = client
        .send(calls::create_schedule(&spec(&json!({"group": true}))))
        .await
        .unwrap();
    assert_eq!(created.state, ScheduleState::Empty);
    for (fields, expected) in [
        (json!({"cron": "0 2 30 2 *"}), "matches no date"),
        (json!({"time_zone": "Europe/Atlantis"}), "time zone"),
        (json!({"keep_daily": 998}), "must keep 1 to 1000"),
        (json!({"verify_every": 2}), "without a remote"),
        (json!({"class": "gold", "volume": "db1"}), "exactly one of"),
        (json!({"volume": "db9"}), "volume db9 not found"),
    ] {
        let error = client.send(change("yearly", fields)).await.unwrap_err();
        assert!(error.problem().unwrap().title.contains(expected), "{error:?}");
    }
    let zoned = change("yearly", json!({"time_zone": "asia/tokyo", "keep_weekly": 2}));
    let steps = client.send(zoned.clone().dry_run()).await.unwrap().steps;
    assert_eq!(steps.len(), 3, "{steps:?}");
    assert!(
        steps.iter().any(|step| step.contains("to Asia/Tokyo")),
        "{steps:?}"
    );
    assert_eq!(
        client.schedule("yearly").await.unwrap().revision,
        created.revision
    );
    let changed = client.send(zoned.clone()).await.unwrap();
    assert_eq!((changed.keep, changed.keep_weekly, changed.group), (3, 2, true));
    assert_eq!(changed.time_zone.as_deref(), Some("Asia/Tokyo"));
    assert!(changed.next_run.unwrap().ends_with("-12-31T17:00:00Z"));
    assert_eq!(client.send(zoned).await.unwrap().revision, changed.revision);

    let url = format!("{}/api/v1/schedules/yearly", controllers[0].url());
    let pause = async |revision: u64| {
        let request = controllers[0].http().patch(&url).header("if-match", revision);
        request.json(&json!({"paused": true})).send().await.unwrap()
    };
    assert_eq!(pause(created.revision).await.status(), 412);
    let paused: Value = pause(changed.revision).await.json().await.unwrap();
    assert_eq!(paused["state"], "paused");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_runs_and_changes_every_schedule_but_that_of_the_catalogue() {
    let (_root, controllers) = cluster(1).await;
    let _satellites = storage(&controllers, 2).await;
    let admin = controllers[0].client();
    let operator = bearer(
        controllers[0].url(),
        &token(&admin, "op", TokenRole::Operator).await,
    );
    admin
        .send(calls::create_volume(&crate::volumes::spec("db1")))
        .await
        .unwrap();
    let remote = json!({"name": "r", "url": "file:///backups", "passphrase": "a long enough passphrase"});
    admin
        .send(calls::create_remote(&serde_json::from_value(remote).unwrap()))
        .await
        .unwrap();
    let catalogue = json!({"name": "cat", "selector": {}, "catalogue": true, "remote": "r"});
    for fields in [catalogue, json!({"paused": true})] {
        admin.send(calls::create_schedule(&spec(&fields))).await.unwrap();
    }
    for (client, call, status) in [
        (&operator, change("cat", json!({"paused": true})), 403),
        (&operator, calls::run_schedule("cat").returning(), 403),
        (&admin, change("cat", json!({"volume": "db1"})), 422),
        (&admin, change("cat", json!({"group": true})), 422),
        (&operator, calls::run_schedule("yearly").returning(), 409),
        (&operator, calls::run_schedule("nope").returning(), 404),
    ] {
        let error = client.send(call).await.unwrap_err();
        assert_eq!(error.problem().unwrap().status, status, "{error:?}");
    }
    assert_eq!(
        admin.send(calls::run_schedule("cat")).await.unwrap().volumes,
        ["_catalogue"]
    );

    operator
        .send(change("yearly", json!({"volume": "db1"})))
        .await
        .unwrap();
    operator
        .send(calls::run_schedule("yearly").dry_run())
        .await
        .unwrap();
    assert_eq!(admin.schedule("yearly").await.unwrap().last_run, None);
    let run = operator.send(calls::run_schedule("yearly")).await.unwrap();
    assert_eq!(run.volumes, ["db1"]);
    assert_eq!(admin.schedule("yearly").await.unwrap().last_run, Some(run.run));
}
