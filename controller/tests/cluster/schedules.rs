//! Tests of the API for snapshot schedules.

use serde_json::{Value, json};
use stor_api::objects::{ScheduleSpec, ScheduleState};

use crate::controllers::cluster;

/// A valid request, with the fields of `changes` replaced.
fn spec(changes: &Value) -> ScheduleSpec {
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
        let error = client.create_schedule(&spec(&changes)).await.unwrap_err();
        assert!(
            error.problem().unwrap().title.contains(expected),
            "{changes}: {error:?}"
        );
    }
    let valid = spec(&json!({}));
    assert_eq!(client.plan_schedule(&valid).await.unwrap().steps.len(), 1);
    assert!(client.schedules().await.unwrap().is_empty());
    let created = client.create_schedule(&valid).await.unwrap();
    assert_eq!(
        (created.cron.as_str(), created.state),
        ("0 2 1 1 *", ScheduleState::Ready)
    );
    assert_eq!(
        client.create_schedule(&valid).await.unwrap().revision,
        created.revision
    );
    assert!(client.create_schedule(&spec(&json!({"keep": 4}))).await.is_err());
    let audit = client.audit().await.unwrap();
    assert!(audit.iter().any(|entry| entry.change == "create-schedule yearly"));

    client.plan_schedule_deletion("yearly").await.unwrap();
    assert_eq!(client.schedules().await.unwrap().len(), 1);
    client.delete_schedule("yearly").await.unwrap();
    assert!(client.schedule("yearly").await.is_err());
}
