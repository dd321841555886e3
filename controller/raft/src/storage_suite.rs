//! openraft's storage test suite, run against this crate's log store and state machine.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use sqlx::SqliteConnection;
use tempfile::TempDir;
use tokio::sync::mpsc;

use crate::application::Application;
use crate::applied_state;
use crate::database::{self, CATALOGUE};
use crate::log::LogStore;
use crate::log::disk_watch::DiskWatch;
use crate::log::file;
use crate::node::startup::start_log;
use crate::snapshot::SnapshotStore;
use crate::state_machine::StateMachine;
use crate::type_config::TypeConfig;

struct NoopApplication;

impl Application for NoopApplication {
    type Command = ();
    type Reply = ();

    fn migrator() -> &'static sqlx::migrate::Migrator {
        static NONE: sqlx::migrate::Migrator = sqlx::migrate::Migrator::DEFAULT;
        &NONE
    }

    async fn apply(_: &mut SqliteConnection, _: u64, (): &()) -> Result<(), sqlx::Error> {
        Ok(())
    }
}

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine<NoopApplication>, TempDir> for Builder {
    async fn build(
        &self,
    ) -> Result<(TempDir, LogStore, StateMachine<NoopApplication>), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let (guard, _released) = mpsc::channel(1);
        let log = dir.path().join("log.db");
        let (conn, log_state) = file::open(&log, 1).await.unwrap();
        let store = start_log(
            &log,
            conn,
            &log_state,
            DiskWatch::new(std::time::Duration::MAX),
            guard.clone(),
        );
        let catalogue = dir.path().join("catalogue.db");
        let mut conn = database::open(&catalogue, CATALOGUE).await.unwrap();
        database::migrate(&mut conn, &catalogue, NoopApplication::migrator())
            .await
            .unwrap();
        applied_state::create(&mut conn).await.unwrap();
        let applied = applied_state::load(&mut conn).await.unwrap();
        let snapshots = dir.path().join("snapshots");
        std::fs::create_dir(&snapshots).unwrap();
        let snapshot_store = Arc::new(SnapshotStore::open(&snapshots).await.unwrap());
        Ok((
            dir,
            store,
            StateMachine::new(conn, catalogue, snapshot_store, applied, guard),
        ))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_storage_suite() {
    Suite::test_all(Builder).await.unwrap();
}
