//! The space of the tenants in the remotes. A remote that cannot be listed keeps its last figures.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use stor_api::kubernetes::NAMESPACE;
use stor_backup::Description;
use stor_backup::job::Operation;
use stor_backup::sizes::MAX_DESCRIPTIONS;
use stor_catalogue::remote::{self, StoredRemoteSpec};
use stor_catalogue::usage::{self, Billed, Key, Space};
use uuid::Uuid;

use super::{Ledger, PAUSE_FACTOR, add};
use crate::cluster::Cluster;
use crate::operations::Result;
use crate::operations::backups::remote_request::detached;
use crate::reconcile::{Pass, Task, Trigger};

/// A remote that this cluster has not changed is listed this often, because another cluster may have.
const MAX_AGE: Duration = Duration::from_hours(24);
/// A listing that is shorter than this needs no pause.
const CHEAP_LISTING: Duration = Duration::from_secs(1);

/// The task.
pub(in crate::reconcile) struct BackupUsage {
    interval: Duration,
    /// By the name of the remote.
    listed: BTreeMap<String, Listed>,
}

/// The last attempt to list a remote.
struct Listed {
    at: Instant,
    pause: Duration,
    /// The revision of the remote and [`usage::last_upload`] before the attempt, if it has succeeded.
    state: Option<(u64, u64)>,
}

/// The bytes of each volume in a remote, and a backup of each that the catalogue does not know.
type Contents = (BTreeMap<Uuid, u64>, Vec<Description>);

impl BackupUsage {
    pub(in crate::reconcile) fn new(cluster: &Cluster) -> Self {
        Self {
            interval: cluster.policy.timeouts.usage_interval,
            listed: BTreeMap::new(),
        }
    }
}

impl Task for BackupUsage {
    fn name(&self) -> &'static str {
        "backup-usage"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(self.interval)
    }

    fn waits_for_nodes(&self) -> bool {
        true
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(async move {
            let Some((mut ledger, mut view)) = Ledger::load(cluster).await? else {
                return Ok(Vec::new());
            };
            let (mut remotes, mut urls, mut due) =
                (remote::remotes(view.rows()).await?, BTreeSet::new(), Vec::new());
            // Two names for one repository must not count twice.
            remotes
                .retain(|one| urls.insert((one.spec.settings.repository_id, one.spec.settings.url.clone())));
            for one in &remotes {
                let state = (
                    one.revision,
                    usage::last_upload(view.rows(), &one.spec.name).await?,
                );
                let is_due = |last: &Listed| {
                    last.at.elapsed()
                        > if last.state == Some(state) {
                            MAX_AGE
                        } else {
                            last.pause
                        }
                };
                due.extend(
                    self.listed
                        .get(&one.spec.name)
                        .is_none_or(is_due)
                        .then_some((&one.spec, state)),
                );
            }
            drop(view);
            let exists = |name: &str| name.is_empty() || remotes.iter().any(|one| one.spec.name == name);
            self.listed.retain(|name, _| exists(name));
            let gone: Vec<String> = ledger
                .recorded
                .keys()
                .filter(|name| !exists(name))
                .cloned()
                .collect();
            let mut actions: Vec<_> = gone
                .iter()
                .flat_map(|name| ledger.record(name, BTreeMap::new()))
                .collect();

            let volumes = std::mem::take(&mut ledger.volumes).into_iter();
            let volumes: BTreeMap<Uuid, Billed> = volumes
                .filter_map(|one| Some((one.id.parse().ok()?, one)))
                .collect();
            let listings = due.iter().map(|(remote, _)| async {
                let start = Instant::now();
                (list(cluster, remote, &volumes).await, start.elapsed())
            });
            for ((remote, state), (result, time)) in due.iter().zip(join_all(listings).await) {
                let (at, pause) = (Instant::now(), time.saturating_sub(CHEAP_LISTING) * PAUSE_FACTOR);
                let state = result.is_ok().then_some(*state);
                self.listed
                    .insert(remote.name.clone(), Listed { at, pause, state });
                match result {
                    Ok(contents) => {
                        let rows = space(&mut ledger, &volumes, contents);
                        actions.extend(ledger.record(&remote.name, rows));
                    }
                    Err(error) => {
                        tracing::info!(remote = remote.name, %error, "cannot measure the backups of the tenants");
                    }
                }
            }
            Ok(actions)
        })
    }
}

async fn list(
    cluster: &Arc<Cluster>,
    remote: &StoredRemoteSpec,
    known: &BTreeMap<Uuid, Billed>,
) -> Result<Contents> {
    let (mut bytes, mut descriptions, mut token) = (BTreeMap::<Uuid, u64>::new(), Vec::new(), None);
    loop {
        let part = detached(cluster, remote, Operation::Sizes(token))
            .await?
            .sizes
            .unwrap_or_default();
        for (volume, more) in part.bytes {
            let sum = bytes.entry(volume).or_default();
            *sum = sum.saturating_add(more);
        }
        token = part.next;
        if token.is_none() {
            break;
        }
    }
    let unknown: Vec<Uuid> = bytes
        .keys()
        .filter(|id| !known.contains_key(id))
        .copied()
        .collect();
    for part in unknown.chunks(MAX_DESCRIPTIONS) {
        descriptions.extend(
            detached(cluster, remote, Operation::Describe(part.to_vec()))
                .await?
                .descriptions,
        );
    }
    Ok((bytes, descriptions))
}

/// The backups of a volume share their data, so all count for its present tenant, or else for the one that owns them.
fn space(
    ledger: &mut Ledger,
    volumes: &BTreeMap<Uuid, Billed>,
    (bytes, descriptions): Contents,
) -> BTreeMap<Key, Space> {
    let descriptions: BTreeMap<Uuid, Description> =
        descriptions.into_iter().map(|one| (one.volume_id, one)).collect();
    let mut key_of = |id| {
        let Some(backup) = descriptions.get(&id) else {
            return ledger.key_of(volumes.get(&id)?);
        };
        let tenant = backup.backup.tenant.as_ref()?;
        ledger.tenants.get(tenant).filter(|tenant| tenant.owns(backup))?;
        let namespace = backup.properties.get(NAMESPACE).map_or("", String::as_str);
        ledger.key(tenant, backup.class.as_deref().unwrap_or_default(), namespace)
    };
    let mut rows = BTreeMap::new();
    for (id, bytes) in bytes {
        if let Some(key) = key_of(id) {
            add(&mut rows, key, [0, 0, 0, bytes]);
        }
    }
    rows
}
