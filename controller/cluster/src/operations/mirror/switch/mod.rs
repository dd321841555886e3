//! Demotion, promotion and rejoin. They first read the remote, so that they act on fresh evidence of what the other
//! cluster has done. A forced promotion goes on without it.

mod checks;

use std::collections::BTreeSet;

use futures_util::future::{BoxFuture, join_all};
use stor_api::objects::ConsequenceKind;
use stor_api::objects::{MirrorSwitch, Plan};
use stor_backup::lineage;
use stor_catalogue::mirror::{Mirror, MirrorGroup, Planner, Switch, SwitchMirrors, SwitchedVolume};
use stor_catalogue::volume::Volume;
use stor_catalogue::{Action, Outcome, Rejected, snapshot};
use stor_decisions::protection::volumes as volumes_named;
use tokio::time::Instant;
use uuid::Uuid;

use super::select::{Sites, is_whole, named_groups, select};
use super::survey::{LOOK_TIMEOUT, Local, find_successor};
use super::{Warnings, conflict, lines};
use crate::cluster::{Context, ReadView};
use crate::operations::driver::together;
use crate::operations::lookup::require_volume;
use crate::operations::{
    MAX_ATTEMPTS, OperationError, Options, Result, consequences, contended, plan, propose_placed,
    snapshots::rollback,
};

/// Number of volumes whose backups are read at a time.
pub(super) const MAX_READS: usize = 8;
const REJOIN_REMEDY: &str = "promote the standby in the other cluster first, and wait for its first backup";

/// The result of a request.
#[derive(Debug)]
pub enum Switched {
    /// A dry run: what would change.
    Planned(Plan),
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
            (Switch::Demote(_), Some(key)) => Switch::Demote(Some(find_successor(ctx, key.trim()).await?)),
            (_, Some(_)) => return Err(OperationError::invalid("only a demotion has a successor")),
        };
        'attempts: for _ in 0..MAX_ATTEMPTS {
            let mut draft = Draft::start(ctx, request, switch, options).await?;
            Box::pin(draft.complete()).await?;
            let warnings = draft.warnings.into_lines();
            let due = draft.entries.iter().filter(|one| one.is_due);
            let steps = due
                .map(|one| describe(switch, &one.mirror, &one.volume.name))
                .collect();
            // A promotion takes the group over with the members that it has acted on.
            let changed = draft.groups.into_iter();
            let changed = changed.filter(|one| switch.is_promotion() && !draft.local.recorded.contains(one));
            let mut actions: Vec<_> = changed
                .map(|group| Action::SetMirrorGroup(Box::new(group)))
                .collect();
            let volumes: Vec<_> = draft.entries.into_iter().map(|one| one.argument).collect();
            let names = volumes.iter().map(|one| one.name.clone()).collect();
            let id = Uuid::now_v7();
            actions.push(Action::SwitchMirrors(SwitchMirrors { id, switch, volumes }));
            if options.dry_run {
                let mut plan = plan(steps);
                plan.notes = warnings;
                if !draft.without_standby.is_empty() {
                    let names = volumes_named(&draft.without_standby);
                    let message = format!(
                        "No other cluster reports a standby of {names}, so none may be able to serve it."
                    );
                    plan.consequences
                        .push(ConsequenceKind::InterruptsIo.because(message));
                }
                let mut view = ctx.read_view().await?;
                let states = view.rehearse(&actions).await?.states;
                consequences::add(ctx, &mut view, &actions, &states, &mut plan).await?;
                return Ok(Switched::Planned(plan));
            }
            for action in together(ctx, actions).await? {
                if propose_placed(ctx, action).await?.is_none() {
                    continue 'attempts;
                }
            }
            return Ok(Switched::Volumes(names, warnings));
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
    /// The remotes whose site files could not be read.
    unread: BTreeSet<String>,
    /// The groups that the request names.
    groups: Vec<MirrorGroup>,
    /// When a forced promotion stops waiting for its remotes.
    deadline: Instant,
    entries: Vec<Entry>,
    /// Why the command cannot act on all that it names.
    exceptions: Vec<OperationError>,
    warnings: Warnings,
    /// The primaries that are demoted although no cluster reports a standby.
    without_standby: Vec<String>,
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
            unread: BTreeSet::new(),
            groups: Vec::new(),
            deadline: Instant::now() + LOOK_TIMEOUT,
            entries: Vec::new(),
            exceptions: Vec::new(),
            warnings: Warnings::default(),
            without_standby: Vec::new(),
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
                let current = argument(&mut view, switch, &entry.mirror, &entry.volume.name).await?;
                entry.argument.rollback = current.rollback;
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
                self.unread.insert(name.clone());
            }
            let sites = read.unwrap_or_default();
            self.local.clusters.learn(&sites);
            self.sites.insert(name.clone(), sites);
        }
    }

    /// Adds to each group the volumes of its newest backup. The site file of a new primary may be written after that.
    async fn add_backed_up_members(&mut self) {
        let first = |group: &MirrorGroup| {
            let (volume, source) = group.membership.members.first_key_value().unzip();
            let source = source.map_or("", String::as_str);
            self.history(&group.remote, (volume.copied().unwrap_or_default(), source))
        };
        let reads: Vec<_> = self.groups.iter().map(first).collect();
        for (group, records) in self.groups.iter_mut().zip(join_all(reads).await) {
            // The check of each volume reports an outage.
            let records = records.unwrap_or_default();
            let foreign = lineage::tips(&records)
                .into_iter()
                .find(|tip| tip.cluster_id != self.local.clusters.own);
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
            OperationError::Conflict("state", explanation) => explanation.detail = lines(others),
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
        generation: None,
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
