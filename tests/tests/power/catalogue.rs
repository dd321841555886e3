//! An API client that creates and deletes volumes until the power is cut. Every acknowledged creation and
//! deletion must survive the power cut.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::client::{Client, Filter};
use stor_api::objects::{VolumeSpec, VolumeState};
use stor_tests::cluster::{CONTROLLERS, Cluster, POOL};
use stor_tests::volume;
use stor_tests::wait;

const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of volumes that the client keeps at a time.
const MAX_VOLUMES: usize = 3;
/// Timeout of an API call, which expires when the controllers have no power.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const SIZE: u64 = 4 << 20;

/// The volumes that the catalogue must and must not contain, according to the controllers' responses.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExpectedVolumes {
    next: u64,
    /// Volumes whose creation was acknowledged and whose deletion was not requested.
    created: BTreeSet<String>,
    /// Volumes whose deletion was acknowledged. The removal of their replicas may still be in progress.
    deleted: BTreeSet<String>,
    /// Volumes whose last request was not acknowledged.
    unknown: BTreeSet<String>,
}

/// Handle of the thread that runs the client.
#[derive(Debug)]
pub(crate) struct CatalogueLoad {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<anyhow::Result<ExpectedVolumes>>,
}

impl CatalogueLoad {
    /// Starts the client thread, continuing from the state in `expected`.
    pub(crate) fn start(cluster: &Cluster, expected: ExpectedVolumes) -> anyhow::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let client = cluster.client().with_timeout(CALL_TIMEOUT);
        let flag = Arc::clone(&stop);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let thread = thread::Builder::new().spawn(move || {
            let mut expected = expected;
            while !flag.load(Ordering::SeqCst) && runtime.block_on(expected.step(&client)) {
                thread::sleep(REQUEST_INTERVAL);
            }
            Ok(expected)
        })?;
        Ok(Self { stop, thread })
    }

    /// Stops the client after the current call.
    pub(crate) fn stop(self) -> anyhow::Result<ExpectedVolumes> {
        self.stop.store(true, Ordering::SeqCst);
        self.thread.join().ok().context("the catalogue client panicked")?
    }
}

impl ExpectedVolumes {
    /// Creates or deletes one volume. Returns `false` if the request was not acknowledged.
    async fn step(&mut self, client: &Client) -> bool {
        if self.created.len() >= MAX_VOLUMES
            && let Some(name) = self.created.pop_first()
        {
            let acknowledged = client.send(calls::delete_volume(&name, false)).await.is_ok();
            let to = if acknowledged {
                &mut self.deleted
            } else {
                &mut self.unknown
            };
            to.insert(name);
            return acknowledged;
        }
        self.next += 1;
        let name = format!("v{}", self.next);
        let spec = VolumeSpec {
            replicas: Some(2),
            pool: Some(POOL.to_owned()),
            ..volume::spec(&name, SIZE)
        };
        let acknowledged = client.send(calls::create_volume(&spec)).await.is_ok();
        let to = if acknowledged {
            &mut self.created
        } else {
            &mut self.unknown
        };
        to.insert(name);
        acknowledged
    }

    /// The number of volumes whose last change was acknowledged.
    pub(crate) fn acknowledged(&self) -> usize {
        self.created.len() + self.deleted.len()
    }

    /// Checks that the catalogue still reflects all acknowledged changes.
    pub(crate) fn check(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let volumes = wait::that(wait::LONG, "the controllers list the volumes", || {
            let listed = cluster.run(cluster.client().volumes(&Filter::default()));
            Ok(listed.map_err(|error| error.to_string()))
        })?;
        let is_missing = |name: &&String| !volumes.iter().any(|volume| volume.name == **name);
        let missing: Vec<&String> = self.created.iter().filter(is_missing).collect();
        ensure!(
            missing.is_empty(),
            "created volumes are missing from the catalogue: {missing:?} of {:?}",
            self.created
        );
        for volume in volumes {
            ensure!(
                !self.deleted.contains(&volume.name) || volume.state == VolumeState::Deleting,
                "deleted volume {} has reappeared: {volume:?}",
                volume.name
            );
        }
        Ok(())
    }

    /// Waits until all created volumes are healthy and no deleted volume is listed.
    pub(crate) fn wait_until_converged(&self, cluster: &Cluster) -> anyhow::Result<()> {
        wait::that(wait::LONG, "all volumes are healthy or deleted", || {
            let listed = match cluster.run(cluster.client().volumes(&Filter::default())) {
                Ok(listed) => listed,
                Err(error) => return Ok(Err(error.to_string())),
            };
            let pending = listed
                .iter()
                .find(|volume| self.deleted.contains(&volume.name) || volume.state != VolumeState::Healthy);
            Ok(pending.map_or(Ok(()), |volume| {
                Err(format!("{} {:?} {}", volume.name, volume.state, volume.reason))
            }))
        })
    }
}

/// Waits until the SQL dumps of all controllers' catalogues are identical.
pub(crate) fn wait_until_identical(cluster: &Cluster) -> anyhow::Result<()> {
    wait::that(wait::LONG, "the catalogues are identical", || {
        let dumps: Vec<Vec<String>> = CONTROLLERS
            .iter()
            .map(|name| dump(cluster, name))
            .collect::<anyhow::Result<_>>()?;
        for (name, other) in CONTROLLERS.iter().zip(&dumps).skip(1) {
            let first_extra_line =
                |one: &[String], other: &[String]| one.iter().find(|line| !other.contains(line)).cloned();
            if let Some(line) =
                first_extra_line(&dumps[0], other).or_else(|| first_extra_line(other, &dumps[0]))
            {
                return Ok(Err(format!(
                    "the catalogues of c1 and {name} differ: only one contains {line}"
                )));
            }
        }
        Ok(Ok(()))
    })
}

fn dump(cluster: &Cluster, name: &str) -> anyhow::Result<Vec<String>> {
    let file = cluster.dir().join(name).join("catalogue.db");
    let output = Command::new("sqlite3")
        .arg("-readonly")
        .arg(&file)
        .arg(".dump")
        .output()?;
    ensure!(output.status.success(), "{}: {output:?}", file.display());
    let text = String::from_utf8(output.stdout)?;
    // The time and duration of each migration differ between controllers.
    let is_replicated = |line: &&str| !line.starts_with("INSERT INTO _sqlx_migrations");
    Ok(text.lines().filter(is_replicated).map(str::to_owned).collect())
}
