//! The leader's task for mirrors. It polls their remotes through the storage nodes, and proposes the steps that
//! [`stor_decisions::mirror`] chooses. It claims a planned promotion in the remote first. A pass never waits for a remote.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use stor_backup::Record;
use stor_backup::job::History;
use stor_backup::site::Claim;
use stor_catalogue::Action;
use stor_catalogue::cluster_name::Clusters;
use stor_catalogue::mirror::{self, AdvanceMirrors, Mirror, MirrorStep};
use stor_catalogue::remote::{self, Remote};
use stor_catalogue::snapshot::{self, RollBack};
use stor_catalogue::volume::{Volume, VolumePhase};
use stor_decisions::mirror::{Facts, Setting, decide};
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::{Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError, ReadView};
use crate::operations::{self, backups::remote_request, backups::restore_in_place, snapshots::rollback};

/// Time between passes.
const PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of polls in flight for one remote.
const MAX_POLLS: usize = 8;
/// Minimum time between the starts of two attempts if the first one has failed, in intervals between polls.
const POLLS_PER_RETRY: u32 = 3;
/// Maximum number of promotions that one request claims.
const MAX_CLAIMS: usize = 16;

/// The task, with what it has read about each mirror in its current role.
#[derive(Debug, Default)]
pub(super) struct Mirrors(BTreeMap<Uuid, Watch>);

#[derive(Debug, Default)]
struct Watch {
    /// [`Mirror::since`].
    since: u64,
    poll: Option<Request<History>>,
    polled: Option<Instant>,
    fingerprint: String,
    history: Option<Result<Vec<Record>, String>>,
    attempted: Option<Instant>,
    /// The claim for the volumes of a promotion, of which this is the first.
    claim: Option<(Claim, Request<Uuid>)>,
}

/// A request to a remote that runs beside the passes.
pub(super) type Request<T> = AbortOnDropHandle<operations::Result<T>>;

/// The result of a request, once. Its handle must be dropped afterwards.
pub(super) fn result_of<T>(request: &mut Request<T>) -> Option<Result<T, String>> {
    let joined = request.now_or_never()?.map_err(|error| error.to_string());
    Some(joined.and_then(|result| result.map_err(|error| error.to_string())))
}

impl Watch {
    /// Takes the result of a finished poll.
    fn collect(&mut self) {
        let Some(result) = self.poll.as_mut().and_then(result_of) else {
            return;
        };
        (self.poll, self.polled) = (None, Some(Instant::now()));
        match result {
            Ok(History {
                fingerprint,
                records: Some(records),
            }) => (self.fingerprint, self.history) = (fingerprint, Some(Ok(records))),
            Ok(_) => {}
            Err(reason) => (self.fingerprint, self.history) = (String::new(), Some(Err(reason))),
        }
    }
}

impl Task for Mirrors {
    fn name(&self) -> &'static str {
        "mirrors"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(PASS_INTERVAL)
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(self.reconcile(cluster))
    }
}

impl Mirrors {
    async fn reconcile(&mut self, cluster: &Arc<Cluster>) -> Result<Vec<Action>, ClusterError> {
        let mut view = cluster.local_read_view().await?;
        let rows = mirror::with_volumes(view.rows()).await?;
        let mut before = std::mem::take(&mut self.0);
        if rows.is_empty() {
            return Ok(Vec::new());
        }
        for (mirror, _) in &rows {
            let mut watch = before
                .remove(&mirror.volume)
                .filter(|watch| watch.since == mirror.since)
                .unwrap_or_default();
            watch.since = mirror.since;
            watch.collect();
            self.0.insert(mirror.volume, watch);
        }
        let remotes = remote::remotes(view.rows()).await?;
        for remote in &remotes {
            self.start_polls(cluster, remote, &rows);
        }
        let retry_interval = cluster.policy.timeouts.mirror_poll * POLLS_PER_RETRY;
        let mut all = BTreeMap::new();
        for (mirror, volume) in &rows {
            let Some(watch) = self.0.get(&mirror.volume) else {
                continue;
            };
            let facts = Facts {
                mirror,
                volume,
                staged: match &mirror.staged {
                    Some(point) => snapshot::snapshot(view.rows(), point.snapshot).await?,
                    None => None,
                },
                history: watch
                    .history
                    .as_ref()
                    .map(|read| read.as_deref().map_err(String::as_str)),
                may_retry: mirror.error.is_none()
                    || watch.attempted.is_none_or(|at| at.elapsed() >= retry_interval),
                new_id: Uuid::now_v7(),
            };
            all.insert(mirror.volume, facts);
        }
        let setting = Setting {
            clusters: &Clusters::load(view.rows()).await?,
            groups: &mirror::groups(view.rows()).await?,
        };
        let mut steps = Vec::new();
        for mut advance in decide(&all, setting) {
            if matches!(advance.step, MirrorStep::Promote) {
                let Some(step) = self.claim(cluster, setting.clusters, &advance, (&rows, &remotes)) else {
                    continue;
                };
                advance.step = step;
            }
            if !matches!(advance.step, MirrorStep::Observe(_) | MirrorStep::Commit) {
                for (id, _) in &advance.mirrors {
                    self.0.entry(id.0).or_default().attempted = Some(Instant::now());
                }
            }
            if matches!(advance.step, MirrorStep::Announce(_) | MirrorStep::Update(_))
                && let Err(error) = prepare(&mut view, &mut advance).await
            {
                advance.step = MirrorStep::Fail(error.to_string());
            }
            steps.push(advance);
        }
        for (mirror, volume) in &rows {
            if let Some(again) = stuck_rollback(&mut view, mirror, volume).await? {
                steps.push(AdvanceMirrors {
                    mirrors: vec![(again.volume, mirror.revision)],
                    step: MirrorStep::RollBack(again),
                });
            }
        }
        Ok(steps.into_iter().map(Action::AdvanceMirrors).collect())
    }

    /// Asks the remote for the right to promote. Returns the step that follows from its answer, once that is known.
    fn claim(
        &mut self,
        cluster: &Arc<Cluster>,
        clusters: &Clusters,
        promotion: &AdvanceMirrors,
        (rows, remotes): (&[(Mirror, Volume)], &[Remote]),
    ) -> Option<MirrorStep> {
        let mut mirrors: Vec<_> = rows.iter().map(|(one, _)| one).collect();
        mirrors.retain(|one| promotion.mirrors.iter().any(|(id, _)| id.0 == one.volume));
        let branches = mirrors
            .iter()
            .map(|one| Some((one.volume, one.followed()?.branch())));
        let claim = Claim {
            cluster: clusters.own,
            branches: branches.collect::<Option<_>>()?,
        };
        let first = mirrors.first()?;
        let watch = self.0.entry(first.volume).or_default();
        let Some((_, request)) = watch.claim.as_mut().filter(|(asked, _)| *asked == claim) else {
            let is_due = watch
                .attempted
                .is_none_or(|at| at.elapsed() >= cluster.policy.timeouts.mirror_poll);
            if first.error.is_none() || is_due {
                let remote = remotes.iter().find(|one| one.spec.name == first.remote)?;
                let request = tokio::spawn(claim_all(Arc::clone(cluster), remote.clone(), claim.clone()));
                watch.claim = Some((claim, AbortOnDropHandle::new(request)));
            }
            return None;
        };
        let result = result_of(request)?;
        watch.claim = None;
        Some(match result {
            Ok(other) if other != clusters.own => MirrorStep::Withdraw(format!(
                "the promotion was given up: cluster {} has claimed it first",
                clusters.label(other)
            )),
            Ok(_) => MirrorStep::Promote,
            Err(reason) => MirrorStep::Fail(format!("the promotion cannot be claimed: {reason}")),
        })
    }

    /// Polls for the mirrors of one remote that have waited longest.
    fn start_polls(&mut self, cluster: &Arc<Cluster>, remote: &Remote, rows: &[(Mirror, Volume)]) {
        let mut due: Vec<_> = rows
            .iter()
            .map(|(mirror, _)| mirror)
            .filter(|one| one.remote == remote.spec.name)
            .collect();
        due.sort_by_key(|one| {
            self.0
                .get(&one.volume)
                .map(|watch| (watch.poll.is_none(), watch.polled))
        });
        for mirror in due.into_iter().take(MAX_POLLS) {
            let watch = self.0.entry(mirror.volume).or_default();
            if watch.poll.is_none()
                && watch
                    .polled
                    .is_none_or(|at| at.elapsed() >= cluster.policy.timeouts.mirror_poll)
            {
                let poll = remote_request::history(
                    cluster,
                    &remote.spec,
                    (mirror.volume, &mirror.source),
                    &watch.fingerprint,
                );
                watch.poll = Some(AbortOnDropHandle::new(tokio::spawn(poll)));
            }
        }
    }
}

/// Claims the promotions in parts, each of which fits into the time for a request.
async fn claim_all(cluster: Arc<Cluster>, remote: Remote, all: Claim) -> operations::Result<Uuid> {
    let branches = Vec::from_iter(all.branches);
    for part in branches.chunks(MAX_CLAIMS) {
        let claim = Claim {
            cluster: all.cluster,
            branches: part.iter().copied().collect(),
        };
        let claimant = remote_request::claim(&cluster, &remote.spec, claim).await?;
        if claimant != all.cluster {
            return Ok(claimant);
        }
    }
    Ok(all.cluster)
}

/// Completes the start of a job, and fails if the catalogue would reject it, so that the user learns why.
async fn prepare(view: &mut ReadView, advance: &mut AdvanceMirrors) -> operations::Result<()> {
    if let MirrorStep::Update(update) = &mut advance.step {
        restore_in_place::plan_growth(view, update).await?;
    }
    view.check(&Action::AdvanceMirrors(advance.clone())).await??;
    Ok(())
}

/// Drafts the rollback of a forced promotion again if it waits for a replica that has failed.
async fn stuck_rollback(
    view: &mut ReadView,
    mirror: &Mirror,
    volume: &Volume,
) -> sqlx::Result<Option<RollBack>> {
    let is_promoting =
        mirror.is_primary && volume.phase == VolumePhase::Creating && !view.observations.awaits_nodes();
    let previous = volume
        .restore
        .as_ref()
        .and_then(|state| Some(state.previous.as_ref()?.0));
    let Some(point) = mirror
        .applied
        .as_ref()
        .filter(|point| is_promoting && previous == Some(point.snapshot))
    else {
        return Ok(None);
    };
    let Some(snapshot) = snapshot::snapshot(view.rows(), point.snapshot).await? else {
        return Ok(None);
    };
    // Only the nodes of this attempt count, so that two failing ones cannot take turns.
    let nodes: Vec<_> = volume
        .row
        .in_sync()
        .filter_map(|id| Some(&volume.row.replicas.get(&id)?.node))
        .collect();
    let mut again = rollback::draft(volume, &snapshot, &view.observations);
    again.sources.retain(|id| {
        snapshot
            .replicas
            .get(id)
            .is_some_and(|copy| nodes.contains(&&copy.node))
    });
    Ok((1..nodes.len()).contains(&again.sources.len()).then_some(again))
}
