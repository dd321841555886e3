//! Demotion, promotion and rejoin. They first read the remote, so that they act on fresh evidence of what the other
//! cluster has done. A forced promotion goes on without it.

use std::collections::BTreeSet;

use futures_util::future::{BoxFuture, join_all};
use stor_api::objects::{ConsequenceKind, MirrorSwitch, PlanDetails};
use stor_backup::{Record, lineage};
use stor_catalogue::mirror::{Mirror, MirrorGroup, Planner, Switch, SwitchMirrors, SwitchedVolume};
use stor_catalogue::volume::Volume;
use stor_catalogue::{Action, Kind, Outcome, Rejected, snapshot};
use stor_decisions::mirror::groups::{Difference, differences, members};
use stor_decisions::mirror::{can_rejoin, final_backup, findings, newer_data, newer_rival, successor};
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::select::{Sites, is_whole, named_groups, select};
use super::survey::{LOOK_TIMEOUT, Local, member_volumes};
use super::{Warnings, conflict, lines};
use crate::cluster::{Context, ReadView};
use crate::operations::lookup::require_volume;
use crate::operations::replica_steps::propose_all;
use crate::operations::{
    MAX_ATTEMPTS, OperationError, Options, Result, contended, plan, propose_placed, remote_request, rollback,
};

/// Number of volumes whose backups are read at a time.
pub(super) const MAX_READS: usize = 8;
const RIVAL_REMEDY: &str = "run `storctl mirror rejoin`, which keeps this cluster's data as a snapshot";
const REJOIN_REMEDY: &str = "promote the standby in the other cluster first, and wait for its first backup";

/// The result of a request.
#[derive(Debug)]
pub enum Switched {
    /// A dry run: what would change.
    Planned(PlanDetails),
    /// The names of the selected volumes in order, and the warnings.
    Volumes(Vec<String>, Vec<String>),
}

/// Changes the role of the selected volumes, or begins to.
pub fn switch<'a>(
    ctx: &'a Context,
    request: &'a MirrorSwitch,
    switch: Switch,
    options: Options,
) -> BoxFuture<'a, Result<Switched>> {
    Box::pin(async move {
        let switch = match (switch, &request.successor) {
            (_, None) => switch,
            (Switch::Demote(_), Some(id)) => Switch::Demote(Some(id.trim().parse().map_err(|_| {
                OperationError::invalid("the successor must be a cluster ID, as `storctl status` prints it")
            })?)),
            (_, Some(_)) => return Err(OperationError::invalid("only a demotion has a successor")),
        };
        for _ in 0..MAX_ATTEMPTS {
            let mut draft = Draft::start(ctx, request, switch, options).await?;
            Box::pin(draft.complete()).await?;
            let warnings = draft.warnings.into_lines();
            if options.dry_run {
                let due = draft.entries.iter().filter(|one| one.is_due);
                let mut plan = plan(
                    due.map(|one| describe(switch, &one.mirror, &one.volume.name))
                        .collect(),
                );
                let loss = "The writes that have not reached this cluster will be missing.";
                plan.consequences
                    .extend((switch == Switch::Force).then(|| ConsequenceKind::DeletesData.because(loss)));
                plan.notes = warnings;
                return Ok(Switched::Planned(plan));
            }
            // A promotion takes the group over with the members that it has acted on.
            if draft.local.has_sites && switch.is_promotion() {
                let changed = draft
                    .groups
                    .into_iter()
                    .filter(|one| !draft.local.recorded.contains(one));
                let changes = changed.map(|group| Action::SetMirrorGroup(Box::new(group)));
                if !propose_all(ctx, changes.collect()).await? {
                    continue;
                }
            }
            let volumes: Vec<_> = draft.entries.into_iter().map(|one| one.argument).collect();
            let names = volumes.iter().map(|one| one.name.clone()).collect();
            let id = Uuid::now_v7();
            if propose_placed(ctx, Action::SwitchMirrors(SwitchMirrors { id, switch, volumes }))
                .await?
                .is_some()
            {
                return Ok(Switched::Volumes(names, warnings));
            }
        }
        Err(contended())
    })
}

/// A selected volume.
struct Entry {
    mirror: Mirror,
    volume: Volume,
    argument: SwitchedVolume,
    /// Whether the command changes it.
    is_due: bool,
}

/// A command while it is being checked.
struct Draft<'a> {
    ctx: &'a Context,
    request: &'a MirrorSwitch,
    switch: Switch,
    options: Options,
    local: Local,
    sites: Sites,
    /// The groups that the request names.
    groups: Vec<MirrorGroup>,
    /// When a forced promotion stops waiting for its remotes.
    deadline: Instant,
    entries: Vec<Entry>,
    /// Why the command cannot act on all that it names.
    exceptions: Vec<OperationError>,
    warnings: Warnings,
}

impl<'a> Draft<'a> {
    async fn start(
        ctx: &'a Context,
        request: &'a MirrorSwitch,
        switch: Switch,
        options: Options,
    ) -> Result<Self> {
        Ok(Self {
            ctx,
            request,
            switch,
            options,
            local: Local::load(&mut ctx.read_view().await?).await?,
            sites: Sites::new(),
            groups: Vec::new(),
            deadline: Instant::now() + LOOK_TIMEOUT,
            entries: Vec::new(),
            exceptions: Vec::new(),
            warnings: Warnings::default(),
        })
    }

    async fn complete(&mut self) -> Result<()> {
        let (request, switch) = (self.request, self.switch);
        let known = named_groups(&self.local, &self.sites, request, switch);
        self.read_sites(known.into_iter().map(|one| one.remote).collect())
            .await;
        self.groups = named_groups(&self.local, &self.sites, request, switch);
        if switch == Switch::Rejoin {
            self.add_backed_up_members().await;
        }

        let mut view = self.ctx.read_view().await?;
        for selected in select(&mut view, (&self.local, &self.groups), request, switch).await? {
            self.add(&mut view, selected).await?;
        }
        self.compare_groups(&mut view).await?;
        drop(view);

        self.check_histories().await?;
        if let Switch::Demote(successor) = switch {
            self.check_successor(successor).await;
        }
        self.refuse_exceptions()?;
        let mut view = self.ctx.read_view().await?;
        if switch == Switch::Force {
            // An engine may have started during the wait for the remote.
            for entry in &mut self.entries {
                entry.argument = argument(&mut view, switch, &entry.mirror, &entry.volume.name).await?;
            }
        }
        let mut planner = Planner::load(view.rows()).await?;
        for Entry { mirror, volume, .. } in self
            .entries
            .iter()
            .filter(|one| one.is_due && switch.is_promotion())
        {
            self.warnings.add(
                &volume.name,
                planner.unapplied(view.rows(), mirror, volume).await?,
            );
        }
        Ok(())
    }

    /// Reads the site files that are not known yet. A demotion also publishes the members that it hands over.
    async fn read_sites(&mut self, mut wanted: BTreeSet<String>) {
        wanted.retain(|name| !self.sites.contains_key(name));
        let publishes = matches!(self.switch, Switch::Demote(_)) && !self.options.dry_run;
        let mut remotes: Vec<_> = self.local.remotes.iter().map(|(one, _)| one).collect();
        remotes.retain(|one| wanted.contains(&one.spec.name));
        let reads: Vec<_> = remotes
            .iter()
            .map(|one| self.local.read_sites(self.ctx, one, publishes))
            .collect();
        for (remote, read) in remotes.iter().zip(join_all(reads).await) {
            let name = &remote.spec.name;
            if read.is_err() {
                let text = "cannot read what the other clusters report, so the last known state applies";
                self.warnings.add(&format!("remote {name}"), [text.to_owned()]);
            }
            self.sites.insert(name.clone(), read.unwrap_or_default());
        }
    }

    /// Adds to each group the volumes of its newest backup. The site file of a new primary may be written after that.
    async fn add_backed_up_members(&mut self) {
        let first = |group: &MirrorGroup| {
            let (volume, source) = group.membership.members.first_key_value().unzip();
            self.history(&Mirror {
                volume: volume.copied().unwrap_or_default(),
                source: source.cloned().unwrap_or_default(),
                remote: group.remote.clone(),
                ..Mirror::default()
            })
        };
        let reads: Vec<_> = self.groups.iter().map(first).collect();
        for (group, records) in self.groups.iter_mut().zip(join_all(reads).await) {
            // The check of each volume reports an outage.
            let records = records.unwrap_or_default();
            let foreign = lineage::tips(&records)
                .into_iter()
                .find(|tip| tip.cluster_id != self.local.cluster);
            let run = foreign.filter(|tip| {
                tip.run
                    .as_ref()
                    .is_some_and(|run| run.schedule_id == group.membership.id)
            });
            for id in run
                .iter()
                .filter_map(|tip| tip.group.as_ref())
                .flat_map(|one| &one.volumes)
            {
                group
                    .membership
                    .members
                    .entry(*id)
                    .or_insert_with(|| id.to_string());
            }
        }
    }

    /// Adds a volume, unless the catalogue would reject it.
    async fn add(&mut self, view: &mut ReadView, (mirror, volume): (Mirror, Volume)) -> Result<()> {
        let argument = argument(view, self.switch, &mirror, &volume.name).await?;
        let alone = Action::SwitchMirrors(SwitchMirrors {
            id: Uuid::now_v7(),
            switch: self.switch,
            volumes: vec![argument.clone()],
        });
        match view.check(&alone).await? {
            Ok(outcome) => self.entries.push(Entry {
                mirror,
                volume,
                argument,
                is_due: outcome != Outcome::Unchanged,
            }),
            Err(rejected) => self.exceptions.push(rejected.into()),
        }
        Ok(())
    }

    /// Names the differences between the volumes and their groups. Most of them stop a command for a whole group.
    async fn compare_groups(&mut self, view: &mut ReadView) -> Result<()> {
        let (local, is_whole) = (&self.local, is_whole(self.request, &self.groups));
        let mut groups = self.groups.clone();
        if !is_whole {
            let is_forced = |group: &&MirrorGroup| {
                self.switch == Switch::Force && self.entries.iter().any(|one| group.includes(&one.mirror))
            };
            groups = local.recorded.iter().filter(is_forced).cloned().collect();
        }
        let volumes = member_volumes(view, &groups).await?;
        for group in &groups {
            let (name, members) = (&group.membership.name, members(group, &local.mirrors, &volumes));
            let mut refuse = |reason: String, remedy: &str| {
                let title = format!("cannot {} group {name}: {reason}", self.switch.word());
                self.exceptions.push(conflict(title, "", remedy));
            };
            for difference in differences(group, &members, &local.mirrors, local.cluster) {
                match (self.switch, &difference) {
                    (Switch::Force, _) | (Switch::Promote, Difference::Left(_)) => {
                        self.warnings
                            .add(&format!("group {name}"), [difference.to_string()]);
                    }
                    (Switch::Promote, Difference::Missing(..)) => refuse(
                        difference.to_string(),
                        &format!("run `storctl mirror create --group {name}`, and retry"),
                    ),
                    (Switch::Promote, Difference::Misnamed(..)) => {
                        refuse(difference.to_string(), "run `storctl volume rename`, and retry");
                    }
                    _ => {}
                }
            }
            let has_primary = members
                .iter()
                .any(|one| one.volume.is_some() && one.standby.is_none());
            for one in &members {
                let is_mirrored = local.mirrors.iter().any(|(mirror, _)| mirror.volume == one.id);
                match self.switch {
                    Switch::Promote
                        if one.volume.is_some() && !is_mirrored && group.primary != local.cluster =>
                    {
                        refuse(
                            format!("member {} is no longer mirrored", one.name),
                            "delete that volume and create its standby again, or promote the others by name",
                        );
                    }
                    Switch::Demote(_)
                        if has_primary && one.standby.is_some_and(|one| !one.has_newest_data()) =>
                    {
                        refuse(
                            format!("member {} is the standby of another primary", one.name),
                            "promote it or delete its mirror first, or demote the others by name",
                        );
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Checks the volumes against the newest backups in their remotes.
    async fn check_histories(&mut self) -> Result<()> {
        let switch = self.switch;
        let needs_history = |one: &Entry| {
            one.is_due && (switch.is_promotion() || one.mirror.has_newest_data())
                || switch == Switch::Promote && one.mirror.is_primary
                || switch == Switch::Rejoin && one.mirror.follows()
        };
        let (mut unchecked, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut self.entries)
            .into_iter()
            .partition(needs_history);
        self.entries = rest;
        while !unchecked.is_empty() {
            let batch: Vec<_> = unchecked.drain(..unchecked.len().min(MAX_READS)).collect();
            let reads: Vec<_> = batch.iter().map(|one| self.history(&one.mirror)).collect();
            for (entry, history) in batch.into_iter().zip(join_all(reads).await) {
                match history {
                    Ok(records) => self.check_history(entry, &records),
                    Err(_) if switch == Switch::Force => {
                        let text = "the remote did not answer in time, and may have newer data";
                        self.warnings.add(&entry.volume.name, [text.to_owned()]);
                        self.entries.push(entry);
                    }
                    Err(_) if !entry.is_due => self.entries.push(entry),
                    Err(error) if self.exceptions.is_empty() => return Err(error),
                    Err(_) => {}
                }
            }
        }
        self.entries
            .sort_by(|left, right| left.volume.name.cmp(&right.volume.name));
        Ok(())
    }

    fn history(&self, mirror: &Mirror) -> BoxFuture<'static, Result<Vec<Record>>> {
        let mut remotes = self.local.remotes.iter().map(|(one, _)| &one.spec);
        let Some(remote) = remotes.find(|one| one.name == mirror.remote).cloned() else {
            return Box::pin(std::future::ready(Err(OperationError::not_found(
                Kind::Remote,
                &mirror.remote,
            ))));
        };
        let read = remote_request::history(self.ctx.cluster(), &remote, (mirror.volume, &mirror.source), "");
        let deadline = (self.switch == Switch::Force).then_some(self.deadline);
        Box::pin(async move {
            let history = match deadline {
                Some(deadline) => timeout_at(deadline, read).await,
                None => Ok(read.await),
            };
            let history = history.map_err(|_| remote_request::timed_out(&remote, LOOK_TIMEOUT))??;
            Ok(history.records.unwrap_or_default())
        })
    }

    fn check_history(&mut self, mut entry: Entry, records: &[Record]) {
        let (cluster, name) = (self.local.cluster, &entry.volume.name);
        let own = entry.mirror.own_tip(cluster);
        let (obstacle, remedy) = match self.switch {
            Switch::Demote(_) => (newer_rival(&own, records), RIVAL_REMEDY),
            Switch::Promote if entry.mirror.is_primary => (newer_rival(&own, records), RIVAL_REMEDY),
            Switch::Promote => {
                entry.mirror.findings = findings(&entry.mirror, Ok(records), cluster);
                self.warnings
                    .add(name, entry.mirror.findings.promotion_risk.clone());
                (
                    final_backup(&entry.mirror, records, cluster).err(),
                    "run `storctl mirror demote` in the primary's cluster; if that site is lost, promote with --force",
                )
            }
            Switch::Force => {
                let found = newer_data(&entry.mirror, records, cluster);
                self.warnings.add(
                    name,
                    found.or_else(|| Some("the remote has no newer data".to_owned())),
                );
                (None, "")
            }
            Switch::Rejoin if !entry.is_due || !entry.mirror.has_newest_data() => {
                let has_conflict = findings(&entry.mirror, Ok(records), cluster).conflict.is_some();
                entry.argument.has_conflict = has_conflict && self.local.has_sites;
                entry.is_due |= entry.argument.has_conflict;
                (None, "")
            }
            // A selection also matches volumes that no other cluster has taken over.
            Switch::Rejoin
                if self.request.names.is_empty()
                    && entry.mirror.is_primary
                    && lineage::rival(&own, records).is_none() =>
            {
                let reason = "no other cluster has taken it over".to_owned();
                if !is_whole(self.request, &self.groups) {
                    return self
                        .warnings
                        .add(name, [format!("{reason}, so it stays a primary")]);
                }
                (
                    Some(reason),
                    "if the other cluster has promoted it, wait for its first backup there; otherwise rejoin the others by name",
                )
            }
            Switch::Rejoin => (
                (!can_rejoin(&own, records))
                    .then(|| "the remote has no backup of another primary".to_owned()),
                REJOIN_REMEDY,
            ),
        };
        match obstacle {
            Some(reason) => self.exceptions.push(conflict(
                format!("cannot {} {name}: {reason}", self.switch.word()),
                "",
                remedy,
            )),
            None => self.entries.push(entry),
        }
    }

    /// Refuses a demotion after which no cluster would serve the volumes.
    async fn check_successor(&mut self, successor: Option<Uuid>) {
        let primaries = self
            .entries
            .iter()
            .filter(|one| one.is_due && one.mirror.is_primary);
        let primaries: Vec<_> = primaries
            .map(|one| {
                (
                    one.mirror.remote.clone(),
                    one.mirror.volume,
                    one.volume.name.clone(),
                )
            })
            .collect();
        self.read_sites(primaries.iter().map(|(remote, ..)| remote.clone()).collect())
            .await;
        // One cluster must take over all members of a group.
        let set_size = if is_whole(self.request, &self.groups) {
            usize::MAX
        } else {
            1
        };
        let mut obstacles = Vec::new();
        for (remote, sites) in &self.sites {
            let own = primaries.iter().filter(|(other, ..)| other == remote);
            let volumes: Vec<_> = own.map(|(_, id, name)| (*id, name.as_str())).collect();
            for (_, name) in volumes
                .iter()
                .filter(|(id, _)| sites.iter().all(|site| !site.standbys.contains_key(id)))
            {
                let text = "no other cluster reports a standby; a former primary must rejoin before it can take over";
                self.warnings.add(name, [text.to_owned()]);
            }
            obstacles.extend(
                volumes
                    .chunks(set_size)
                    .flat_map(|set| successor::obstacles(set, successor, sites)),
            );
        }
        if self.options.force {
            self.warnings
                .add("no cluster may be able to take over", obstacles);
        } else if !obstacles.is_empty() {
            self.exceptions.push(conflict(
                "cannot demote: no other cluster is able to take over".to_owned(),
                lines(obstacles),
                "repair the standbys first; if that cluster no longer exists, demote with --force",
            ));
        }
    }

    /// Fails with all exceptions. The forced promotion of a group only warns of them, unless no volume remains.
    fn refuse_exceptions(&mut self) -> Result<()> {
        let text = |error: &OperationError| error.to_string().trim_end_matches([':', ' ']).to_owned();
        if self.switch == Switch::Force && is_whole(self.request, &self.groups) && !self.entries.is_empty() {
            self.warnings
                .add("not promoted", self.exceptions.iter().map(text));
            return Ok(());
        }
        let mut exceptions = std::mem::take(&mut self.exceptions).into_iter();
        let Some(mut first) = exceptions.next() else {
            let (reason, remedy) = match self.switch {
                _ if !self.entries.is_empty() => return Ok(()),
                Switch::Rejoin => ("no other cluster has taken over a selected volume", REJOIN_REMEDY),
                _ => (
                    "this cluster has no mirror of a member",
                    "see `storctl mirror groups`",
                ),
            };
            return Err(conflict(
                format!("cannot {}: {reason}", self.switch.word()),
                "",
                remedy,
            ));
        };
        // The first one gives the error its type and its remedy.
        let others: Vec<_> = exceptions.map(|one| text(&one)).collect();
        match &mut first {
            _ if others.is_empty() => {}
            OperationError::Conflict(explanation) => explanation.detail = lines(others),
            OperationError::Refused(rejected) => {
                if let Rejected::InUse { by: reason, .. } | Rejected::State { state: reason, .. } =
                    &mut **rejected
                {
                    *reason = format!("{reason}; {}", others.join("; "));
                }
            }
            _ => {}
        }
        Err(first)
    }
}

/// A volume's part of the command.
async fn argument(
    view: &mut ReadView,
    switch: Switch,
    mirror: &Mirror,
    name: &str,
) -> Result<SwitchedVolume> {
    let mut argument = SwitchedVolume {
        name: name.to_owned(),
        remote: mirror.remote.clone(),
        rollback: None,
        has_conflict: false,
    };
    if let Some(point) = mirror.applied.as_ref().filter(|_| switch == Switch::Force) {
        let volume = require_volume(view, name).await?;
        let found = snapshot::snapshot(view.rows(), point.snapshot).await?;
        argument.rollback = found.map(|snapshot| rollback::draft(&volume, &snapshot, &view.observations));
    }
    Ok(argument)
}

fn describe(switch: Switch, mirror: &Mirror, name: &str) -> String {
    let applied = mirror
        .applied
        .as_ref()
        .filter(|_| mirror.follows())
        .map(|point| &point.record.description);
    match (switch, applied) {
        (Switch::Demote(_), _) if mirror.wants_promotion => format!("withdraw the promotion of {name}"),
        (Switch::Demote(_), _) => format!(
            "forbid attaching {name}, and upload a final backup to remote {}",
            mirror.remote
        ),
        (Switch::Promote, _) => format!("apply the final backup to {name}, and make it the primary"),
        (Switch::Force, Some(backup)) => {
            let seconds = backup
                .created
                .parse()
                .ok()
                .and_then(|time| stor_input::duration::age(time, jiff::Timestamp::now()));
            let age = seconds.map_or_else(
                || "of unknown age".to_owned(),
                |seconds| format!("{:#} old", jiff::SignedDuration::from_secs(seconds.cast_signed())),
            );
            format!(
                "make {name} the primary with the data of {}, which is {age}; later writes are missing",
                backup.created
            )
        }
        (Switch::Force, None) => format!("make {name} the primary with its present content"),
        (Switch::Rejoin, _) => {
            format!("keep the content of {name} as a snapshot, and replace it with that of the other primary")
        }
    }
}
