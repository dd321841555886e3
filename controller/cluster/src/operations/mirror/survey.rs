//! What the catalogue and the site files of a remote say about groups.

use std::time::Duration;

use futures_util::future::join_all;
use stor_backup::site::{Exchange, Membership, Site};
use stor_catalogue::cluster_name::Clusters;
use stor_catalogue::mirror::{self, Mirror, MirrorGroup};
use stor_catalogue::remote::{self, Remote};
use stor_catalogue::schedule::{self, Schedule};
use stor_catalogue::snapshot::MAX_GROUP_SIZE;
use stor_catalogue::volume::{self, Volume};
use stor_catalogue::{Loading, last_backup, protection};
use stor_decisions::mirror::groups::Knowledge;
use stor_decisions::mirror::successor;
use stor_replication::ids::VolumeId;
use uuid::Uuid;

use crate::cluster::{Context, ReadView};
use crate::operations::{OperationError, Result, backups::remote_request};

/// How long a request waits for a remote that it can do without.
pub(super) const LOOK_TIMEOUT: Duration = Duration::from_secs(4);

/// What the catalogue says.
#[derive(Debug)]
pub(crate) struct Local {
    pub(crate) clusters: Clusters,
    pub(crate) mirrors: Vec<(Mirror, Volume)>,
    pub(crate) recorded: Vec<MirrorGroup>,
    /// Each remote, with the group schedules that back up to it.
    pub(crate) remotes: Vec<(Remote, Vec<Membership>)>,
    /// Whether a name has passed to another volume, and may thus have left a standby behind.
    pub(crate) has_successions: bool,
}

impl Local {
    pub(crate) fn load(view: &mut ReadView) -> Loading<'_, Self> {
        Box::pin(async move {
            let mut local = Self {
                clusters: Clusters::load(view.rows()).await?,
                mirrors: mirror::with_volumes(view.rows()).await?,
                recorded: mirror::groups(view.rows()).await?,
                remotes: Vec::new(),
                has_successions: !protection::successions(view.rows()).await?.is_empty(),
            };
            let schedules = schedule::schedules(view.rows()).await?;
            for remote in remote::remotes(view.rows()).await? {
                let is_group =
                    |one: &&Schedule| one.spec.group && one.spec.remote.as_ref() == Some(&remote.spec.name);
                let mut own = Vec::new();
                for one in schedules.iter().filter(is_group) {
                    own.push(local.membership(view, one, &remote).await?);
                }
                local.remotes.push((remote, own));
            }
            Ok(local)
        })
    }

    /// The volumes that a group schedule backs up, or did until their demotion.
    async fn membership(
        &self,
        view: &mut ReadView,
        schedule: &Schedule,
        remote: &Remote,
    ) -> sqlx::Result<Membership> {
        let target = (&*schedule.name, &schedule.spec.target);
        let names = schedule::target_volumes(view.rows(), target, "", MAX_GROUP_SIZE as u64 + 1).await?;
        let mut membership = Membership {
            id: schedule.id,
            name: schedule.name.clone(),
            ..Membership::default()
        };
        for volume in volume::volumes_named(view.rows(), &names).await? {
            let id = volume.row.volume.0;
            let mirror = self
                .mirrors
                .iter()
                .map(|(one, _)| one)
                .find(|one| one.volume == id);
            // A tenant can set any property, but must not join a group without the grant. A member that loses it stays one.
            let may_join = schedule.names(&volume.name, volume.spec.class.as_deref())
                || remote.is_granted_to(volume.spec.tenant.as_deref())
                || mirror.is_some_and(|one| one.remote == remote.spec.name)
                || last_backup::is_backed_up(view.rows(), volume.row.volume, &remote.spec.name).await?;
            if may_join && !volume.deletion_deferred && mirror.is_none_or(Mirror::has_newest_data) {
                let generation = mirror.map_or(0, |one| one.lineage.generation());
                membership.generation = membership.generation.max(generation);
                membership.members.insert(id, volume.name);
            }
        }
        Ok(membership)
    }

    /// Adds the files of the other clusters in a remote.
    pub(crate) fn knowledge<'a>(&'a self, remote: &'a str, others: &'a [Site]) -> Knowledge<'a> {
        let own = self.remotes.iter().find(|(one, _)| one.spec.name == remote);
        Knowledge {
            cluster: self.clusters.own,
            remote,
            mirrors: &self.mirrors,
            recorded: &self.recorded,
            own: own.map_or(&[], |(_, own)| own),
            others,
        }
    }

    /// What this cluster's file in a remote should say.
    pub(crate) fn site(&self, remote: &str, others: &[Site]) -> Site {
        let knowledge = self.knowledge(remote, others);
        Site {
            cluster: self.clusters.own,
            name: self.clusters.name(self.clusters.own).cloned(),
            groups: knowledge.published(&knowledge.groups()),
            standbys: successor::standbys(&self.mirrors, remote),
        }
    }

    /// Reads the files of the other clusters within [`LOOK_TIMEOUT`]. With `publishes`, it first writes its own.
    pub(super) async fn read_sites(
        &self,
        ctx: &Context,
        remote: &Remote,
        publishes: bool,
    ) -> Result<Vec<Site>> {
        let request = Exchange {
            own: self.site(&remote.spec.name, &[]),
            is_read_only: !publishes,
            tests_conditions: false,
        };
        let exchange = remote_request::exchange(ctx.cluster(), &remote.spec, request);
        let sites = tokio::time::timeout(LOOK_TIMEOUT, exchange).await;
        let sites = sites.map_err(|_| remote_request::timed_out(&remote.spec, LOOK_TIMEOUT))??;
        Ok(sites.others)
    }
}

/// The ID of a successor, given its ID or name. Names are read from the remotes, because one may just have changed.
pub(super) async fn find_successor(ctx: &Context, key: &str) -> Result<Uuid> {
    if let Ok(id) = key.parse() {
        return Ok(id);
    }
    let mut local = Local::load(&mut ctx.read_view().await?).await?;
    let reads: Vec<_> = local
        .remotes
        .iter()
        .map(|(remote, _)| local.read_sites(ctx, remote, false))
        .collect();
    for sites in join_all(reads).await.into_iter().flatten() {
        local.clusters.learn(&sites);
    }
    let shown: String = key.chars().take(stor_api::name::MAX_NAME).collect();
    match local.clusters.called(key).as_slice() {
        [id] if *id == local.clusters.own => Err(OperationError::invalid(format!(
            "{shown} is this cluster; name the one that takes over"
        ))),
        [id] => Ok(*id),
        [] => Err(OperationError::invalid(format!(
            "no cluster called {shown:?} is known; give the name or the cluster ID that `storctl status` prints there"
        ))),
        several => Err(super::conflict(
            format!("several clusters are called {shown}"),
            super::lines(several),
            "give the ID that `storctl status` prints in the one that you mean",
        )),
    }
}

/// Whether another cluster has a standby of the volume. A remote that does not answer knows of none.
pub(crate) async fn has_standby(ctx: &Context, view: &mut ReadView, volume: VolumeId) -> Result<bool> {
    let local = Local::load(view).await?;
    for (remote, _) in &local.remotes {
        if last_backup::is_backed_up(view.rows(), volume, &remote.spec.name).await?
            && let Ok(sites) = local.read_sites(ctx, remote, false).await
            && sites.iter().any(|site| site.standbys.contains_key(&volume.0))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Loads the volumes of the members of some groups.
pub(crate) async fn member_volumes(view: &mut ReadView, groups: &[MirrorGroup]) -> sqlx::Result<Vec<Volume>> {
    let members = groups.iter().flat_map(|group| group.membership.members.keys());
    let ids: Vec<_> = members.map(Uuid::to_string).collect();
    volume::volumes(view.rows(), &ids).await
}
