//! Tests that data is removed only after a node has confirmed another copy. The catalogue and the reports show
//! healthy copies throughout, so only the responses to the probes decide.

use serde_json::json;
use stor_api::calls;
use stor_api::maintenance::PoolReplacement;
use stor_api::objects::OrphanRemoval;
use stor_catalogue::Action;
use stor_catalogue::replica::ChangeView;
use stor_catalogue::schedule::{self, ScheduleRun, StartScheduleRun};
use stor_catalogue::snapshot::{self, CreateSnapshots, NewSnapshot, SnapshotFilter, SnapshotPhase};
use stor_catalogue::volume::{self, Volume};
use stor_cluster::cluster::ReadView;
use stor_proto::satellite::{ProbeResponse, StatusKey};
use stor_replication::ids::SnapshotId;
use stor_replication::volume_row::Change;
use tempfile::TempDir;
use uuid::Uuid;

use crate::controllers::{Controller, cluster, storage, until};
use crate::satellite::Satellite;
use crate::volumes::{on, spec};

/// Volume db1 on s1 and s2, attached on s2. The nodes respond to probes, and at first confirm nothing.
struct Fixture {
    leader: Controller,
    satellites: Vec<Satellite>,
    _root: TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let (root, mut controllers) = cluster(1).await;
        let satellites = storage(&controllers, 2).await;
        let leader = controllers.remove(0);
        let client = leader.client();
        for satellite in &satellites {
            satellite.state.lock().unwrap().confirmed = Some(ProbeResponse::default());
        }
        client.send(calls::create_volume(&spec("db1"))).await.unwrap();
        client.send(calls::attach("db1", &on("s2"))).await.unwrap();
        Self {
            leader,
            satellites,
            _root: root,
        }
    }

    async fn view(&self) -> ReadView {
        self.leader.running.cluster().read_view().await.unwrap()
    }

    async fn propose(&self, action: Action) {
        self.leader
            .running
            .cluster()
            .propose(action)
            .await
            .unwrap()
            .unwrap();
    }

    async fn volume(&self) -> Volume {
        volume::volume_named(self.view().await.rows(), "db1")
            .await
            .unwrap()
            .unwrap()
    }

    async fn snapshots(&self, phase: SnapshotPhase) -> Vec<SnapshotId> {
        let all = snapshot::snapshots(self.view().await.rows(), SnapshotFilter::All)
            .await
            .unwrap();
        all.iter()
            .filter(|one| one.phase == phase)
            .map(|one| one.id)
            .collect()
    }

    /// Completes a snapshot, as the engine would.
    async fn complete(&self, snapshot: SnapshotId) {
        let row = self.volume().await.row;
        let change = Change::SnapshotReady {
            expect: row.view,
            snapshot,
            members: row.in_sync().collect(),
            copying: Vec::new(),
        };
        self.propose(Action::ChangeView(ChangeView {
            volume: row.volume,
            change,
            caller: "s2".into(),
        }))
        .await;
    }

    /// Has a satellite confirm its replica of the volume, and of this snapshot.
    fn confirm(&self, satellite: usize, snapshot: Option<SnapshotId>) {
        let satellite = &self.satellites[satellite];
        let replica = satellite.desired().replicas[0].replica;
        let mut state = satellite.state.lock().unwrap();
        let confirmed = state.confirmed.get_or_insert_default();
        confirmed.replicas = vec![replica];
        confirmed.snapshots.extend(snapshot.map(|id| StatusKey {
            snapshot_id: id.to_string(),
            replica,
            ..StatusKey::default()
        }));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orphan_of_a_volume_is_kept_until_a_replica_is_confirmed() {
    let fixture = Fixture::start().await;
    let (client, id) = (fixture.leader.client(), fixture.volume().await.row.volume);
    let remove = async |name: String| {
        client
            .send(calls::remove_orphans(
                "sp01",
                "s1",
                &OrphanRemoval { names: vec![name] },
            ))
            .await
    };
    for name in [format!("{id}/7.data"), format!("stor.{id}.7")] {
        let error = remove(name).await.unwrap_err();
        assert_eq!(
            error.problem().unwrap().title,
            "the orphans may hold the last data of volume db1"
        );
    }
    remove(format!("{}/7.data", Uuid::nil())).await.unwrap();

    fixture.confirm(1, None);
    remove(format!("{id}/7.data")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pool_is_not_replaced_until_its_snapshot_is_confirmed_elsewhere() {
    let fixture = Fixture::start().await;
    let (client, id) = (fixture.leader.client(), SnapshotId(Uuid::from_u128(1)));
    let snapshots = vec![NewSnapshot {
        id,
        volume: "db1".into(),
        name: "a".into(),
    }];
    fixture
        .propose(Action::CreateSnapshots(CreateSnapshots {
            group: id.0,
            snapshots,
            freeze: false,
        }))
        .await;
    fixture.complete(id).await;
    fixture.satellites[0].state.lock().unwrap().pool_error = "Input/output error".into();
    until("the pool has failed", async || {
        let observed = fixture.view().await.end();
        observed.last("s1").unwrap().pools["sp01"].storage_failed
    })
    .await;
    let replace = async || {
        client
            .send(calls::replace_pool(
                "sp01",
                "s1",
                &PoolReplacement::default(),
                false,
            ))
            .await
    };

    // The copy in the pool itself does not count.
    fixture.confirm(0, Some(id));
    fixture.confirm(1, None);
    let error = replace().await.unwrap_err();
    let title = &error.problem().unwrap().title;
    assert!(
        title.ends_with("the last good replica of snapshot db1@a"),
        "{title}"
    );

    fixture.confirm(1, Some(id));
    // The client would wait for the new storage, which the fake satellite does not create.
    let url = format!("{}/api/v1/pools/sp01/nodes/s1/replace", fixture.leader.url());
    let response = fixture
        .leader
        .http()
        .post(url)
        .json(&json!({}))
        .send()
        .await
        .unwrap();
    assert_eq!(response.status(), 202);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_keeps_old_snapshots_until_the_newest_is_confirmed() {
    /// 2100-01-01, so that the leader starts no run of its own.
    const FIRST_RUN: i64 = 4_102_444_800;

    let fixture = Fixture::start().await;
    let request = json!({"name": "yearly", "cron": "0 0 1 1 *", "volume": "db1", "keep": 1});
    fixture
        .leader
        .client()
        .send(calls::create_schedule(&serde_json::from_value(request).unwrap()))
        .await
        .unwrap();
    let schedule = schedule::schedules(fixture.view().await.rows()).await.unwrap()[0].id;
    for (number, is_confirmed, kept) in [(0, true, 1), (1, false, 2), (2, true, 1)] {
        let run = ScheduleRun {
            planned: FIRST_RUN + number * 60,
            snapshot_name: format!("yearly-{number}"),
            missed_since: None,
        };
        fixture
            .propose(Action::StartScheduleRun(StartScheduleRun { schedule, run }))
            .await;
        let requested = async || fixture.snapshots(SnapshotPhase::Creating).await.pop();
        until("the snapshot is requested", async || requested().await.is_some()).await;
        let newest = requested().await.unwrap();
        fixture.confirm(1, is_confirmed.then_some(newest));
        fixture.complete(newest).await;
        until("the prune has ended", async || {
            schedule::prune_pending(fixture.view().await.rows(), 1)
                .await
                .unwrap()
                .is_empty()
        })
        .await;
        let ready = fixture.snapshots(SnapshotPhase::Ready).await;
        assert_eq!(
            (ready.len(), ready.contains(&newest)),
            (kept, true),
            "run {number}"
        );
    }
}
