//! The leader's task for mirror groups. It exchanges the site files of each remote, records the groups and the names
//! of clusters in them, and creates the standbys of new members. A pass never waits for a remote.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_backup::site::{self, Exchange, Site};
use stor_catalogue::command::By;
use stor_catalogue::mirror::{AdvanceMirrors, DeleteMirrorGroup, MirrorGroup, MirrorStep, RemoteFindings};
use stor_catalogue::remote::Remote;
use stor_catalogue::{Action, recovery};
use stor_replication::ids::VolumeId;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use super::mirrors::{Request, result_of};
use super::{Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError, Context, ReadView};
use crate::operations::mirror::create_member;
use crate::operations::mirror::survey::{Local, member_volumes};
use crate::operations::{OperationError, Options, backups::remote_request};

/// How often a cluster without mirrors checks that its unchanged file is still there.
const REFRESH_INTERVAL: Duration = Duration::from_mins(10);

/// The task.
#[derive(Debug, Default)]
pub(super) struct Sites {
    /// By the name and the revision of the remote.
    remotes: BTreeMap<(String, u64), Watch>,
    /// By the ID of the group.
    creations: BTreeMap<Uuid, Creation>,
}

#[derive(Debug, Default)]
struct Watch {
    request: Option<(Site, Request<site::Sites>)>,
    ended: Option<Instant>,
    has_failed: bool,
    /// What the remote last accepted or refused as this cluster's file.
    sent: Site,
    others: Vec<Site>,
    /// The revisions of the remote's groups when the last exchange began.
    revisions: Vec<u64>,
    /// Whether the remote honours conditional writes.
    is_exclusive: Option<bool>,
    /// The [`RemoteFindings::promotion_risk`], once it is known.
    #[expect(clippy::option_option, reason = "no risk differs from an unknown one")]
    risk: Option<Option<String>>,
}

/// The creation of the missing standbys of a group. Its result is the errors by volume ID.
#[derive(Debug, Default)]
struct Creation {
    request: Option<Request<BTreeMap<Uuid, String>>>,
    /// The members that were last tried, and when that ended.
    tried: (Vec<Uuid>, Option<Instant>),
}

fn recorded<'a>(local: &'a Local, remote: &'a str) -> impl Iterator<Item = &'a MirrorGroup> {
    local.recorded.iter().filter(move |one| one.remote == remote)
}

fn revisions(local: &Local, remote: &str) -> Vec<u64> {
    recorded(local, remote).map(|one| one.revision).collect()
}

impl Watch {
    /// The groups as they should be recorded. A request may have recorded one from newer files than are known here, so a
    /// group that has changed waits for the next exchange.
    fn groups(&self, local: &Local, remote: &str) -> Vec<MirrorGroup> {
        if self.has_failed || self.request.is_none() && self.revisions == revisions(local, remote) {
            local.knowledge(remote, &self.others).groups()
        } else {
            recorded(local, remote).cloned().collect()
        }
    }

    fn collect(&mut self) {
        let Some(result) = self.request.as_mut().and_then(|(_, request)| result_of(request)) else {
            return;
        };
        let sent = self.request.take().map_or_default(|(sent, _)| sent);
        (self.ended, self.has_failed) = (Some(Instant::now()), result.is_err());
        let Ok(sites) = result else {
            return self.others.clear();
        };
        self.sent = sent;
        self.is_exclusive = sites.is_exclusive.or(self.is_exclusive);
        let risk = if sites.write_error.is_some() {
            Some("this cluster cannot write to the remote, so a promotion needs --force")
        } else {
            (self.is_exclusive == Some(false)).then_some(
                "the remote ignores conditional writes, so two clusters that promote at the same time can both succeed",
            )
        };
        self.risk = Some(risk.map(str::to_owned));
        self.others = sites.others;
    }

    /// Starts an exchange if this cluster has news, or waits for those of others.
    fn exchange(&mut self, cluster: &Arc<Cluster>, local: &Local, remote: &Remote) {
        let (name, poll) = (&remote.spec.name, cluster.policy.timeouts.mirror_poll);
        let own = local.site(name, &self.others);
        let listens = local.mirrors.iter().any(|(one, _)| one.remote == *name)
            || recorded(local, name).next().is_some()
            || local.has_successions;
        let has_news = own != self.sent || self.revisions != revisions(local, name);
        let interval = match () {
            () if has_news && !self.has_failed => Duration::ZERO,
            () if has_news || listens => poll,
            () if !own.is_empty() => REFRESH_INTERVAL,
            () => return,
        };
        if self.request.is_none() && self.ended.is_none_or(|at| at.elapsed() >= interval) {
            let request = Exchange {
                tests_conditions: self.is_exclusive.is_none() && !own.standbys.is_empty(),
                own: own.clone(),
                is_read_only: false,
            };
            let request = tokio::spawn(remote_request::exchange(cluster, &remote.spec, request));
            self.revisions = revisions(local, name);
            self.request = Some((own, AbortOnDropHandle::new(request)));
        }
    }
}

impl Task for Sites {
    fn name(&self) -> &'static str {
        "sites"
    }

    fn trigger(&self) -> Trigger {
        Trigger::PacedScan
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(self.reconcile(cluster))
    }
}

impl Sites {
    async fn reconcile(&mut self, cluster: &Arc<Cluster>) -> Result<Vec<Action>, ClusterError> {
        let mut view = cluster.local_read_view().await?;
        let mut local = Local::load(&mut view).await?;
        let (mut before, mut actions) = (std::mem::take(&mut self.remotes), Vec::new());
        let mut groups = Vec::new();
        for (remote, _) in &local.remotes {
            let (name, key) = (&remote.spec.name, (remote.spec.name.clone(), remote.revision));
            let mut watch = before.remove(&key).unwrap_or_else(|| Watch {
                sent: Site {
                    cluster: local.clusters.own,
                    ..Site::default()
                },
                ..Watch::default()
            });
            watch.collect();
            groups.extend(watch.groups(&local, name));
            watch.exchange(cluster, &local, remote);
            actions.extend(
                watch
                    .risk
                    .iter()
                    .flat_map(|risk| record_risk(&local, name, risk.as_ref())),
            );
            self.remotes.insert(key, watch);
        }
        let names = self
            .remotes
            .values()
            .flat_map(|watch| local.clusters.learn(&watch.others));
        actions.extend(names.map(|(id, name)| Action::RecordClusterName { id, name }));
        let others = self.remotes.values().flat_map(|watch| &watch.others);
        *stor_host::lock(&cluster.standbys) = others.flat_map(|site| site.standbys.keys().copied()).collect();
        let is_kept = |id: &Uuid| groups.iter().any(|one| one.id == *id);
        self.creations.retain(|id, _| is_kept(id));
        for old in local.recorded.iter().filter(|old| !is_kept(&old.id)) {
            actions.push(Action::DeleteMirrorGroup(DeleteMirrorGroup {
                id: old.id,
                name: old.membership.name.clone(),
                expect: old.revision,
                with_mirrors: false,
            }));
        }
        for mut group in groups {
            // A restored catalogue may lack standbys that exist.
            if group.template.is_some()
                && group.primary != local.clusters.own
                && !recovery::must_retain(view.rows()).await?
            {
                self.create_standbys(cluster, &mut view, &mut group).await?;
            }
            if !local.recorded.contains(&group) {
                actions.push(Action::SetMirrorGroup(Box::new(group)));
            }
        }
        Ok(actions)
    }

    /// Starts to create the standbys that a group lacks, and puts the errors of the last attempt into it.
    async fn create_standbys(
        &mut self,
        cluster: &Arc<Cluster>,
        view: &mut ReadView,
        group: &mut MirrorGroup,
    ) -> sqlx::Result<()> {
        let creation = self.creations.entry(group.id).or_default();
        let mut missing: Vec<_> = group.membership.members.keys().copied().collect();
        let existing = member_volumes(view, std::slice::from_ref(group)).await?;
        missing.retain(|id| {
            existing
                .iter()
                .all(|one| one.row.volume.0 != *id || one.deletion_deferred)
        });
        if let Some(result) = creation.request.as_mut().and_then(result_of) {
            (creation.request, creation.tried.1) = (None, Some(Instant::now()));
            group.errors = result.unwrap_or_else(|_| group.errors.clone());
        }
        group.errors.retain(|id, _| missing.contains(id));
        let (tried, ended) = &creation.tried;
        let is_due = missing.iter().any(|id| !tried.contains(id))
            || ended.is_none_or(|at| at.elapsed() >= cluster.policy.timeouts.mirror_poll);
        if creation.request.is_none() && !missing.is_empty() && is_due {
            creation.tried.0.clone_from(&missing);
            let request = tokio::spawn(create_all(Arc::clone(cluster), group.clone(), missing));
            creation.request = Some(AbortOnDropHandle::new(request));
        }
        Ok(())
    }
}

async fn create_all(
    cluster: Arc<Cluster>,
    group: MirrorGroup,
    members: Vec<Uuid>,
) -> Result<BTreeMap<Uuid, String>, OperationError> {
    let principal = By {
        actor: format!("mirror group {}", group.membership.name),
        origin: "leader".to_owned(),
        ..By::default()
    };
    let ctx = Context::new(cluster, principal);
    let mut errors = BTreeMap::new();
    for id in members {
        // Only a creation that would succeed reaches the audit log.
        for dry_run in [true, false] {
            match create_member(
                &ctx,
                &group,
                id,
                Options {
                    dry_run,
                    force: false,
                },
            )
            .await
            {
                Ok(_) => continue,
                // The text of an outage varies, and would fill the log.
                Err(error @ (OperationError::Remote(_) | OperationError::Cluster(_))) => return Err(error),
                Err(error) => errors.insert(id, error.to_string()),
            };
            break;
        }
    }
    Ok(errors)
}

/// The steps that record the risk in the mirrors of a remote. Only a standby has one.
fn record_risk(local: &Local, remote: &str, risk: Option<&String>) -> Vec<Action> {
    let mirrors = local
        .mirrors
        .iter()
        .filter(|(one, volume)| one.remote == remote && !volume.maybe_stale);
    let steps = mirrors.filter_map(|(mirror, _)| {
        let findings = RemoteFindings {
            promotion_risk: risk.filter(|_| mirror.is_standby()).cloned(),
            ..mirror.findings.clone()
        };
        (findings != mirror.findings).then(|| AdvanceMirrors {
            mirrors: vec![(VolumeId(mirror.volume), mirror.revision)],
            step: MirrorStep::Observe(Box::new(findings)),
        })
    });
    steps.map(Action::AdvanceMirrors).collect()
}
