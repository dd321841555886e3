//! Tests of the driver of the leader's tasks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use stor_api::calls;
use stor_cluster::cluster::{Cluster, ClusterError};
use stor_cluster::reconcile::{Lane, Pass, Task, Trigger, run_lane};

use crate::controllers::{cluster, storage, until};
use crate::volumes::spec;

#[derive(Clone, Default)]
struct FakeTask {
    name: &'static str,
    fails: Arc<AtomicBool>,
    passes: Arc<AtomicU32>,
}

impl Task for FakeTask {
    fn name(&self) -> &'static str {
        self.name
    }

    fn trigger(&self) -> Trigger {
        Trigger::Change
    }

    fn pass<'a>(&'a mut self, _: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(async {
            self.passes.fetch_add(1, Ordering::Relaxed);
            if self.fails.load(Ordering::Relaxed) {
                return Err(ClusterError::Database(sqlx::Error::RowNotFound));
            }
            Ok(Vec::new())
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_task_is_reported_while_the_others_continue() {
    let (_root, controllers) = cluster(1).await;
    let (leader, client) = (&controllers[0], controllers[0].client());
    let _storage = storage(&controllers, 2).await;
    let [broken, sound] = ["broken", "sound"].map(|name| FakeTask {
        name,
        ..FakeTask::default()
    });
    broken.fails.store(true, Ordering::Relaxed);
    let lane: Lane = vec![Box::new(broken.clone()), Box::new(sound.clone())];
    let shared = Arc::clone(leader.running.cluster());
    let driver = tokio::spawn(async move { run_lane(&shared, lane).await });
    let failures = async |task: &str| -> Option<u32> {
        let page = leader.get("/metrics").await.text().await.unwrap();
        let series = format!("stor_leader_task_failures{{task=\"{task}\"}} ");
        page.lines()
            .find_map(|line| line.strip_prefix(&series)?.parse().ok())
    };
    let reported = async || -> Vec<String> {
        let checks = client.status().await.unwrap().checks.into_iter();
        checks
            .filter(|check| check.code == "LEADER_TASK_FAILING")
            .map(|check| check.message)
            .collect()
    };

    until("the failures are counted", async || {
        failures("broken").await >= Some(3)
    })
    .await;
    assert_eq!(
        reported().await,
        ["the leader's task broken keeps failing: cannot read the catalogue"]
    );
    let passes = sound.passes.load(Ordering::Relaxed);
    client.send(calls::create_volume(&spec("db1"))).await.unwrap();
    until("the next task of the lane runs", async || {
        sound.passes.load(Ordering::Relaxed) > passes
    })
    .await;
    assert_eq!(
        [failures("sound").await, failures("operations").await],
        [Some(0); 2]
    );

    broken.fails.store(false, Ordering::Relaxed);
    until("the task recovers", async || failures("broken").await == Some(0)).await;
    assert_eq!(reported().await.first(), None);
    driver.abort();
}
