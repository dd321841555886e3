//! Tests of a volume's last backup and schedules: in its object, in the list filter and in the metrics.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, from_value, json};
use stor_api::calls;
use stor_api::client::{Client, Filter};
use stor_api::objects::{BackupSpec, VolumeState};
use stor_catalogue::Action;
use stor_catalogue::backup::{JobEnd, JobResult};

use crate::access::bearer;
use crate::controllers::{Controller, cluster, storage, until};
use crate::tenants::{sized, tenant_token};

/// Backs a volume up. The fake satellites run no jobs, so this records the result as the leader would.
async fn back_up(leader: &Controller, volume: &str) {
    let client = leader.client();
    until("the volume is healthy", async || {
        client.volume(volume).await.unwrap().state == VolumeState::Healthy
    })
    .await;
    let job = client
        .send(calls::create_backup("r", &BackupSpec::new(volume, "first")))
        .await
        .unwrap();
    let end: JobEnd = from_value(json!({"id": job.id, "result": JobResult::default()})).unwrap();
    leader
        .running
        .cluster()
        .propose(Action::FinishBackupJob(Box::new(end)))
        .await
        .unwrap()
        .unwrap();
}

async fn without_backup(client: &Client, hours: u64) -> Vec<String> {
    let volumes = client
        .volumes_without_backup(&Filter::default(), Duration::from_hours(hours))
        .await;
    volumes.unwrap().into_iter().map(|one| one.name).collect()
}

fn sample(metric: &str, volume: &str, time: &str) -> String {
    let second = time.parse::<Timestamp>().unwrap().as_second();
    format!("stor_volume_{metric}_timestamp_seconds{{volume=\"{volume}\",tenant=\"a\"}} {second}\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coverage_is_shown_to_those_who_may_use_the_remote() {
    let (_root, controllers) = cluster(1).await;
    let _satellites = storage(&controllers, 2).await;
    let (leader, admin) = (&controllers[0], controllers[0].client());
    let tenant = bearer(leader.url(), &tenant_token(&controllers, "a", 5, 1 << 30).await);
    for (owner, name) in [(&tenant, "db0"), (&tenant, "db2"), (&admin, "db3")] {
        owner
            .send(calls::create_volume(&sized(name, 1 << 20)))
            .await
            .unwrap();
    }
    let remote = json!({"name": "r", "url": "file:///backups", "tenants": ["a"]});
    admin
        .send(calls::create_remote(&from_value(remote).unwrap()))
        .await
        .unwrap();
    let schedule = crate::schedules::spec(&json!({"selector": {}, "volume": "db2", "remote": "r"}));
    let first_run = admin
        .send(calls::create_schedule(&schedule))
        .await
        .unwrap()
        .next_run
        .unwrap();
    let mirror = json!({"name": "standby", "remote": "r", "source": "db1", "replicas": 1});
    admin
        .send(calls::create_mirror(&from_value(mirror).unwrap()))
        .await
        .unwrap();
    back_up(leader, "db0").await;

    let last = tenant.volume("db0").await.unwrap().last_backup.unwrap();
    assert_eq!([last.remote, last.name], ["r", "first"]);
    assert_eq!(tenant.volume("db2").await.unwrap().schedules, ["yearly"]);
    let metrics = tenant.volume_metrics().await.unwrap();
    assert!(
        metrics.contains(&sample("last_backup", "db0", &last.created)),
        "{metrics}"
    );
    assert!(
        metrics.contains(&sample("backup_due", "db2", &first_run)),
        "{metrics}"
    );
    assert_eq!(metrics.matches("_timestamp_seconds{").count(), 2);
    assert!(!metrics.contains("standby"));
    assert!(
        admin
            .volume_metrics()
            .await
            .unwrap()
            .contains("stor_mirror_conflict{volume=\"standby\"} 0")
    );
    let (_, remedy) = admin.volume("standby").await.unwrap().attach_obstacle().unwrap();
    assert!(remedy.contains("mirror promote standby"));

    assert_eq!(without_backup(&tenant, 24).await, ["db2"]);
    assert_eq!(without_backup(&admin, 24).await, ["db2", "db3"]);
    assert_eq!(without_backup(&admin, 0).await, ["db0", "db2", "db3"]);
    let list = async |query| {
        leader
            .get(&format!("/api/v1/volumes?no_backup_within={query}"))
            .await
    };
    let page: Value = list("1d&limit=1&node=s1").await.json().await.unwrap();
    assert_eq!(page["next"], "db2");
    assert_eq!(list("soon").await.status(), 422);

    admin
        .send(calls::change_remote(
            "r",
            &from_value(json!({"revoke": ["a"]})).unwrap(),
        ))
        .await
        .unwrap();
    assert_eq!(without_backup(&tenant, 24).await, ["db0", "db2"]);
    assert_eq!(tenant.volume("db2").await.unwrap().schedules.first(), None);
    assert!(!tenant.volume_metrics().await.unwrap().contains("_timestamp_"));
}
