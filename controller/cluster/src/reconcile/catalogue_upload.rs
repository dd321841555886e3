//! The upload of a scheduled catalogue backup. The leader does it itself, so that no storage node sees the
//! catalogue.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use stor_backup::job::{Deletion, Summary};
use stor_backup::{Description, ErrorKind, Patience, Progress, Repository, Throttle};
use stor_catalogue::remote::StoredRemoteSpec;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use crate::catalogue_backup::CatalogueBackup;
use crate::cluster::{Cluster, now};

/// Time limit for one upload.
const TIMEOUT: Duration = Duration::from_mins(30);

/// An upload in progress. Dropping it stops the upload.
#[derive(Debug)]
pub(super) struct Upload {
    pub(super) job: Uuid,
    task: AbortOnDropHandle<Result<Summary, String>>,
    result: Option<Result<Summary, String>>,
}

impl Upload {
    pub(super) fn start(
        cluster: Arc<Cluster>,
        job: Uuid,
        remote: StoredRemoteSpec,
        description: Description,
    ) -> Self {
        let task = tokio::spawn(async move {
            let uploaded =
                tokio::time::timeout(TIMEOUT, Box::pin(upload(&cluster, &remote, description))).await;
            uploaded
                .unwrap_or_else(|_| Err(format!("the upload took over {} minutes", TIMEOUT.as_secs() / 60)))
        });
        Self {
            job,
            task: AbortOnDropHandle::new(task),
            result: None,
        }
    }

    /// The result, once the upload has ended.
    pub(super) fn result(&mut self) -> Option<Result<Summary, String>> {
        if self.result.is_none() {
            let joined = (&mut self.task).now_or_never()?;
            self.result = Some(joined.map_err(|error| error.to_string()).flatten());
        }
        self.result.clone()
    }
}

async fn upload(
    cluster: &Cluster,
    remote: &StoredRemoteSpec,
    mut description: Description,
) -> Result<Summary, String> {
    let failed = |error: stor_backup::Error| format!("{error} (on controller {})", cluster.raft.me().name);
    let throttle = Arc::new(Throttle::default());
    throttle.set(remote.max_bytes_per_second);
    let repository = Repository::open(&remote.settings, Patience::Background)
        .await
        .map_err(failed)?
        .throttled(throttle);
    drop(cluster.read_view().await.map_err(|error| error.to_string())?);
    let source = CatalogueBackup::create(cluster, true)
        .await
        .map_err(|error| error.to_string())?;
    description.size_bytes = source.size().map_err(|error| error.to_string())?;
    // Each attempt has other contents, so it must not resume from the checkpoint of an earlier one.
    (description.snapshot_id, description.created) = (Uuid::now_v7(), now().to_string());
    let progress = Arc::new(Progress::default());
    let record = match repository.backup(&description, Arc::new(source), &progress).await {
        // An earlier leader may have completed this run's backup.
        Err(error) if error.kind() == ErrorKind::Exists => {
            let earlier = repository.record(&description.backup).await.map_err(failed)?;
            Some(earlier)
                .filter(|earlier| earlier.description.run == description.run)
                .ok_or(error)
        }
        other => other,
    };
    // No job can do this, because only this attempt knows its snapshot ID.
    if record.is_err()
        && let Err(error) = Deletion::of_unfinished(&description)
            .perform(&repository, &progress)
            .await
    {
        tracing::info!(%error, "the next backup of the catalogue removes this partial upload");
    }
    Summary::of(&repository, &record.map_err(failed)?, &progress)
        .await
        .map_err(failed)
}
