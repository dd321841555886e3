//! Tests of the scheduling of restores in place. No engine runs, so a started job keeps waiting for its socket.

use std::time::Duration;

use stor_backup::job::Overwrite;
use stor_backup::{Patience, Record, Repository, Settings};
use stor_proto::satellite::BackupJobState;

use super::*;
use crate::state_dir::StateDir;

const VOLUME: Uuid = Uuid::from_u128(7);

fn desired(transport: &str, epoch: u64) -> Desired {
    let member = proto::VolumeReplica {
        node: "s1".into(),
        in_sync: true,
        ever_in_sync: true,
        ..Default::default()
    };
    let volume = proto::Volume {
        volume_id: VOLUME.to_string(),
        name: "db".into(),
        size_bytes: 1 << 20,
        revision: 1,
        epoch,
        owner: "s1".into(),
        lineage: VOLUME.to_string(),
        min_in_sync: 1,
        members: vec![member],
        ..Default::default()
    };
    let engines = vec![proto::Engine {
        transport: transport.into(),
        volume: Some(volume),
        ..Default::default()
    }];
    proto::Desired {
        engines,
        ..Default::default()
    }
    .try_into()
    .unwrap()
}

fn list(settings: &Settings, ids: &[u128], epoch: u64) -> proto::BackupJobs {
    let overwrite = Overwrite {
        record: Record::default(),
        target: VOLUME,
        target_name: "db".into(),
        size_bytes: 1 << 20,
        base: None,
        previous: None,
        epoch,
    };
    let encode = |id: &u128| {
        serde_json::to_vec(&Assignment {
            id: Uuid::from_u128(*id),
            remote: "r".into(),
            settings: settings.clone(),
            max_bytes_per_second: None,
            task: Task::Overwrite(Box::new(overwrite.clone())),
        })
        .unwrap()
    };
    proto::BackupJobs {
        jobs: ids.iter().map(encode).collect(),
        ..Default::default()
    }
}

/// Reconciles, and returns the number of running jobs.
fn running(jobs: &mut BackupJobs, transport: &str, epoch: u64) -> usize {
    jobs.reconcile(&desired(transport, epoch), &BTreeMap::new());
    jobs.jobs
        .values()
        .filter(|job| matches!(job.state, State::Running(_)))
        .count()
}

#[tokio::test]
async fn overwrite_runs_alone_and_only_with_the_engine_of_its_epoch() {
    let (dir, remote) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let settings = Settings {
        url: format!("file://{}", remote.path().display()),
        ..Settings::default()
    };
    Repository::create(&settings, Patience::Interactive)
        .await
        .unwrap();
    let mut jobs = BackupJobs::new(
        StateDir::open(dir.path(), "s1").unwrap().paths().clone(),
        Peers::default(),
    );
    let states =
        |jobs: &BackupJobs| -> Vec<_> { jobs.status().iter().map(|job| (job.state(), job.epoch)).collect() };

    jobs.set(&list(&settings, &[1, 2], 5));
    assert_eq!(running(&mut jobs, "none", 4), 0);
    assert_eq!(running(&mut jobs, "socket", 5), 0);
    assert_eq!(running(&mut jobs, "none", 5), 1);
    assert_eq!(running(&mut jobs, "none", 5), 1);
    assert_eq!(running(&mut jobs, "none", 6), 0);
    assert_eq!(states(&jobs), [(BackupJobState::FailedLocally, 5); 2]);

    jobs.set(&list(&settings, &[1], 6));
    assert_eq!(states(&jobs), [(BackupJobState::Running, 6)]);
    let restarted = async {
        while running(&mut jobs, "none", 6) == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), restarted)
        .await
        .unwrap();
    assert!(jobs.stopping.is_empty());
    jobs.set(&proto::BackupJobs::default());
}
