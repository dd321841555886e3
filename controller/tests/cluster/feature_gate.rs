//! Tests that no command enters the log before every controller supports it.

use std::mem::discriminant;
use std::path::Path;
use std::sync::Arc;

use stor_catalogue::feature_version::NEWEST;
use stor_catalogue::{Action, Command};
use stor_cluster::cluster::Cluster;
use stor_cluster::credentials;
use stor_cluster::security::signing_key;
use stor_controller::settings::Settings;
use stor_raft::{Node, Options};
use uuid::Uuid;

use crate::controllers::setup_options;

const FIRST_RELEASE: &str = include_str!("../../../tests/fixtures/0.1.0/messages/commands.jsonl");
const SECOND_RELEASE: &str = include_str!("../../../tests/fixtures/0.2.0/messages/commands.jsonl");
const THIRD_RELEASE: &str = include_str!("../../../tests/fixtures/0.3.0/messages/commands.jsonl");
const FOURTH_RELEASE: &str = include_str!("../../../tests/fixtures/0.4.0/messages/commands.jsonl");
/// The feature versions of the releases 0.2.0, 0.3.0 and 0.4.0.
const SECOND_VERSION: u32 = 11;
const THIRD_VERSION: u32 = 17;
const FOURTH_VERSION: u32 = 22;

fn actions(log: &str) -> Vec<Action> {
    log.lines()
        .map(|line| serde_json::from_str::<Command>(line).unwrap().action)
        .collect()
}

/// Commands of release 0.2.0 with a single field that it lacks.
fn with_newer_field() -> Vec<Action> {
    let derive = |action| match action {
        Action::CreateRemote(mut spec) => {
            spec.settings.repository_id = Some(Uuid::nil());
            Some(Action::CreateRemote(spec))
        }
        _ => None,
    };
    actions(SECOND_RELEASE).into_iter().filter_map(derive).collect()
}

/// A leader at feature version 0 without background tasks, so that only the test writes its log.
async fn bare_leader(dir: &Path) -> Cluster {
    let settings = Settings::begin(dir, setup_options("c1")).unwrap();
    credentials::ensure_ca(dir).unwrap();
    let credentials = credentials::open(dir, &settings.subject()).unwrap();
    let options = Options::new(
        dir,
        settings.peer_listen,
        settings.peer(),
        credentials.trust.clone(),
    );
    let node = Node::open(options).await.unwrap();
    node.initialize().await.unwrap();
    let cluster = Cluster::new(
        node,
        signing_key::open(dir).unwrap(),
        Arc::new(credentials),
        settings.policy,
    );
    cluster
        .propose(Action::InitCluster { id: Uuid::nil() })
        .await
        .unwrap()
        .unwrap();
    cluster
}

#[test]
fn command_needs_a_newer_version_than_the_releases_that_lack_it() {
    for action in actions(FIRST_RELEASE) {
        assert_eq!(action.required_version(), 0, "{action:?}");
    }
    for (older, older_version, newer, newer_version) in [
        (FIRST_RELEASE, 0, SECOND_RELEASE, SECOND_VERSION),
        (SECOND_RELEASE, SECOND_VERSION, THIRD_RELEASE, THIRD_VERSION),
        (THIRD_RELEASE, THIRD_VERSION, FOURTH_RELEASE, FOURTH_VERSION),
    ] {
        let older = actions(older);
        for action in actions(newer) {
            let is_new = older.iter().all(|old| discriminant(old) != discriminant(&action));
            let allowed = if is_new { older_version + 1 } else { 0 }..=newer_version;
            assert!(allowed.contains(&action.required_version()), "{action:?}");
        }
    }
    for action in with_newer_field() {
        assert!(action.required_version() > SECOND_VERSION, "{action:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_that_is_one_version_early_leaves_the_log_unchanged() {
    let root = tempfile::tempdir().unwrap();
    let cluster = bare_leader(&root.path().join("c1")).await;
    // After a linearizable read, a single controller has applied its whole log.
    let last_index = async || {
        cluster.read_view().await.unwrap();
        *cluster.raft.applied().borrow()
    };
    let all = [
        actions(SECOND_RELEASE),
        actions(THIRD_RELEASE),
        actions(FOURTH_RELEASE),
        with_newer_field(),
    ]
    .concat();
    for to in 1..=NEWEST {
        let gated: Vec<_> = all
            .iter()
            .filter(|action| action.required_version() == to)
            .collect();
        let before = last_index().await;
        for &action in &gated {
            let dry_run = cluster.read_view().await.unwrap().check(action).await.unwrap();
            assert!(dry_run.is_err(), "{action:?}");
            assert_eq!(cluster.propose(action.clone()).await.unwrap(), dry_run);
            assert_eq!(last_index().await, before, "{action:?}");
        }
        cluster
            .propose(Action::RaiseFeatureVersion { to })
            .await
            .unwrap()
            .unwrap();
        // Most samples name objects that do not exist, but they now reach the log.
        for &action in &gated {
            let mut view = cluster.read_view().await.unwrap();
            let reply = view.check(action).await.unwrap();
            drop(view);
            assert!(!format!("{reply:?}").contains("is upgraded"), "{action:?}");
            if reply.is_err() {
                let before = last_index().await;
                cluster.propose(action.clone()).await.unwrap().unwrap_err();
                assert_eq!(last_index().await, before + 1, "{action:?}");
            }
        }
    }
    cluster.raft.shutdown().await;
}
