//! Requests to upgrade or roll back engines. They select the engines and start the rollout, which the reconciler
//! then drives.

use std::collections::{BTreeMap, BTreeSet};

use stor_api::objects::{EngineIssue, EngineRollbackSpec, EngineRollout, EngineUpgradeSpec, Plan};
use stor_catalogue::engine_rollout::{self, AbortEngineUpgrade, LeftOut, NewRollout, RolloutSettings};
use stor_catalogue::outcome::Kind;
use stor_catalogue::volume::{self, Volume, VolumeFilter};
use stor_catalogue::{Action, Outcome, node};
use stor_decisions::observed::Observations;
use stor_decisions::status::engine::{self, MAX_NAMED_ENGINES, Reported, attached_nodes};
use stor_replication::ids::VolumeId;

use crate::cluster::{Context, ReadView};
use crate::operations::lookup::require_volume;
use crate::operations::{OperationError, Result, plan};

const DEFAULT_CANARIES: u32 = 1;
const DEFAULT_SOAK_SECONDS: u32 = 30;
const MAX_SOAK_SECONDS: u32 = 86_400;
const DEFAULT_BATCH: u32 = 8;
/// Maximum number of canaries, and of engines in a batch.
const MAX_BATCH: u32 = 64;
const MAX_NAMED_VOLUMES: usize = 1000;
/// Maximum number of engines in one rollout, so that its command fits a log entry.
const MAX_ENGINES: usize = 5000;
/// Number of attached volumes that are loaded at a time.
const PAGE_SIZE: u64 = 1000;

/// The result of a request.
#[derive(Debug)]
pub enum Started {
    /// A dry run: what the request would do.
    Planned(Plan),
    /// The rollout. It has no state if no engine can be changed.
    Rollout(Box<EngineRollout>),
}

/// Loads the current or last rollout.
pub async fn current(view: &mut ReadView) -> Result<EngineRollout> {
    let Some(row) = engine_rollout::rollout(view.rows()).await? else {
        return Ok(EngineRollout::default());
    };
    Ok(engine::rollout(
        &row,
        &engine_rollout::changes(view.rows()).await?,
    ))
}

/// Like [`current`], but without the counts and the engines of a rollout that has ended.
pub async fn summary(view: &mut ReadView) -> Result<EngineRollout> {
    match engine_rollout::rollout(view.rows()).await? {
        Some(row) if !row.phase.is_running() => Ok(engine::rollout(&row, &[])),
        Some(_) => current(view).await,
        None => Ok(EngineRollout::default()),
    }
}

/// Starts to upgrade the outdated engines of healthy volumes.
pub async fn upgrade(ctx: &Context, spec: &EngineUpgradeSpec, dry_run: bool) -> Result<Started> {
    let within = |value: u32, name: &str, min: u32, max: u32| {
        let error = || {
            OperationError::invalid(format!(
                "invalid {name} {value}: it must be between {min} and {max}"
            ))
        };
        (min..=max).contains(&value).then_some(value).ok_or_else(error)
    };
    let soak_seconds = spec.soak_seconds.unwrap_or(DEFAULT_SOAK_SECONDS);
    let settings = RolloutSettings {
        canaries: within(
            spec.canaries.unwrap_or(DEFAULT_CANARIES),
            "number of canaries",
            0,
            MAX_BATCH,
        )?,
        soak_seconds: within(soak_seconds, "soak time in seconds", 0, MAX_SOAK_SECONDS)?,
        batch: within(spec.batch.unwrap_or(DEFAULT_BATCH), "batch size", 1, MAX_BATCH)?,
        ..RolloutSettings::default()
    };
    let selection = Selection::new(spec.node.as_deref(), &spec.volumes, false);
    start(ctx, selection, settings, dry_run).await
}

/// Starts to roll back engines. Without a node and volumes, aborts the running upgrade if there is one.
pub async fn roll_back(ctx: &Context, spec: &EngineRollbackSpec, dry_run: bool) -> Result<Started> {
    let last = engine_rollout::rollout(ctx.read_view().await?.rows()).await?;
    let is_upgrading = last.is_some_and(|last| last.phase.is_running() && !last.is_rollback);
    if is_upgrading && spec.node.is_none() && spec.volumes.is_empty() {
        if dry_run {
            let step = "stop the running upgrade, and roll back the engines that it has changed";
            return Ok(Started::Planned(plan(vec![step.to_owned()])));
        }
        let reason = "a rollback was requested".to_owned();
        ctx.propose(Action::AbortEngineUpgrade(AbortEngineUpgrade {
            expect: None,
            reason,
        }))
        .await??;
        return Ok(Started::Rollout(Box::new(
            current(&mut ctx.read_view().await?).await?,
        )));
    }
    let settings = RolloutSettings {
        batch: DEFAULT_BATCH,
        ..RolloutSettings::default()
    };
    start(
        ctx,
        Selection::new(spec.node.as_deref(), &spec.volumes, true),
        settings,
        dry_run,
    )
    .await
}

async fn start(
    ctx: &Context,
    mut selection: Selection<'_>,
    settings: RolloutSettings,
    dry_run: bool,
) -> Result<Started> {
    let mut view = complete_view(ctx).await?;
    selection.load(&mut view).await?;
    let (new, steps) = selection.draft(settings);
    let left_out = new.settings.left_out.iter();
    let unstarted = EngineRollout {
        left_out_count: new.settings.left_out_count,
        left_out: left_out
            .map(|one| EngineIssue::new(&one.volume, &one.node, &one.reason))
            .collect(),
        ..EngineRollout::default()
    };
    let action = if selection.is_rollback {
        Action::RollBackEngines(new)
    } else {
        Action::UpgradeEngines(new)
    };
    let outcome = view.check(&action).await??;
    let last = current(&mut view).await?;
    drop(view);
    let is_repeated = last.progress().is_some();
    if dry_run {
        return Ok(Started::Planned(plan(if is_repeated {
            Vec::new()
        } else {
            steps
        })));
    }
    Ok(Started::Rollout(Box::new(match outcome {
        Outcome::Unchanged if is_repeated => last,
        Outcome::Unchanged => unstarted,
        _ => {
            ctx.propose(action).await??;
            current(&mut ctx.read_view().await?).await?
        }
    })))
}

/// Returns a view after the nodes have had time to report to a new leader. Their engines would be left out otherwise.
async fn complete_view(ctx: &Context) -> Result<ReadView> {
    let mut reports = ctx.cluster().observed.changes();
    loop {
        let observations = ctx.read_view().await?.end();
        if !ctx
            .cluster()
            .wait_for_expected_nodes(&observations, &mut reports)
            .await
        {
            return Ok(ctx.read_view().await?);
        }
    }
}

/// The engines that a request covers.
struct Selection<'a> {
    node: Option<&'a str>,
    volumes: BTreeSet<&'a str>,
    is_rollback: bool,
    /// For each node, the ID and the name of the volumes whose engines can be changed.
    selected: BTreeMap<String, Vec<(VolumeId, String)>>,
    left_out: Vec<LeftOut>,
}

impl<'a> Selection<'a> {
    fn new(node: Option<&'a str>, volumes: &'a [String], is_rollback: bool) -> Self {
        Self {
            node,
            volumes: volumes.iter().map(String::as_str).collect(),
            is_rollback,
            selected: BTreeMap::new(),
            left_out: Vec::new(),
        }
    }

    async fn load(&mut self, view: &mut ReadView) -> Result<()> {
        if self.volumes.len() > MAX_NAMED_VOLUMES {
            return Err(OperationError::invalid(format!(
                "too many volumes: name at most {MAX_NAMED_VOLUMES}, or none to select all"
            )));
        }
        if let Some(node) = self.node
            && node::node(view.rows(), node).await?.is_none()
        {
            return Err(OperationError::not_found(Kind::Node, node));
        }
        for name in self.volumes.clone() {
            self.add(&require_volume(view, name).await?, &view.observations);
        }
        let mut next = self.volumes.is_empty().then(String::new);
        while let Some(after) = next {
            let page = VolumeFilter::AttachedPage {
                after: &after,
                limit: PAGE_SIZE,
            };
            let rows = volume::volumes_matching(view.rows(), page).await?;
            for row in &rows {
                self.add(row, &view.observations);
            }
            next = rows.last().map(|row| row.name.clone());
        }
        Ok(())
    }

    fn add(&mut self, row: &Volume, observed: &Observations) {
        let is_named = !self.volumes.is_empty();
        for node in attached_nodes(row) {
            if self.node.is_some_and(|wanted| wanted != node) {
                continue;
            }
            let obstacle = match Reported::of(row, node, observed) {
                Err(reason) => Some(reason),
                Ok(engine) if !self.is_rollback && engine.is_outdated => engine.impairment(row, observed),
                // The new engine may be the reason why the volume is not healthy.
                Ok(engine) if self.is_rollback && engine.can_roll_back() => None,
                Ok(engine) if self.is_rollback && is_named && !engine.is_outdated => {
                    Some("the engine has no previous build".to_owned())
                }
                Ok(_) => continue,
            };
            let (volume, node) = (row.name.clone(), node.to_owned());
            match obstacle {
                Some(reason) => self.left_out.push(LeftOut { volume, node, reason }),
                None => self
                    .selected
                    .entry(node)
                    .or_default()
                    .push((row.row.volume, volume)),
            }
        }
    }

    /// Returns the command and its description. The nodes take turns, which spreads the canaries and each batch.
    fn draft(&mut self, mut settings: RolloutSettings) -> (NewRollout, Vec<String>) {
        let mut order = Vec::new();
        for (node, volumes) in &self.selected {
            order.extend(
                volumes
                    .iter()
                    .enumerate()
                    .map(|(turn, (id, name))| (turn, node, *id, name)),
            );
        }
        order.sort_unstable();
        let surplus = order.split_off(order.len().min(MAX_ENGINES));
        self.left_out
            .extend(surplus.into_iter().map(|(_, node, _, name)| LeftOut {
                volume: name.clone(),
                node: node.clone(),
                reason: format!("one request changes at most {MAX_ENGINES} engines; repeat it"),
            }));
        let verb = if self.is_rollback { "roll back" } else { "upgrade" };
        let change = |(_, node, _, name): &(_, &String, _, &String)| {
            format!("{verb} the engine of volume {name} on {node}")
        };
        let mut steps: Vec<_> = order.iter().map(change).collect();
        let canaries = steps.len().min(settings.canaries as usize);
        if canaries > 0 {
            steps.insert(
                canaries,
                format!("watch these canaries for {} s", settings.soak_seconds),
            );
        }
        steps.extend(self.left_out.iter().map(|LeftOut { volume, node, reason }| {
            format!("leave out the engine of volume {volume} on {node}: {reason}")
        }));
        let node = self.node.map(|node| format!("on {node}"));
        let scope: Vec<_> = self.volumes.iter().copied().chain(node.as_deref()).collect();
        settings.scope = scope.join(" ");
        settings.left_out_count = self.left_out.len() as u64;
        settings.left_out = self.left_out.iter().take(MAX_NAMED_ENGINES).cloned().collect();
        let engines = order
            .into_iter()
            .map(|(_, node, id, _)| (id, node.clone()))
            .collect();
        (NewRollout { settings, engines }, steps)
    }
}
