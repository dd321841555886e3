//! Requests for block targets. Each is checked against the nodes' reports and becomes one command, which the
//! leader's task then carries out.

use std::collections::BTreeSet;

use stor_api::name;
use stor_api::objects::{self, Secret, TargetChange, TargetProtocol, TargetSpec};
use stor_catalogue::node::{self, Node};
use stor_catalogue::target::{self, ChangeTarget, MoveTarget, StoredTargetSpec, Target, TargetPhase};
use stor_catalogue::volume::{self, Volume};
use stor_catalogue::{Action, Kind, Outcome, Time};
use stor_decisions::status;
use stor_decisions::target::Facts;

use super::lookup::require_volume;
use super::{Explanation, OperationError, Result};
use crate::cluster::{Context, ReadView};
use crate::target_input as input;

const MAX_INITIATORS: usize = 64;
const MAX_NODES: usize = 64;

/// The rows of one target.
struct Rows {
    target: Target,
    volume: Volume,
    nodes: Vec<Node>,
}

impl Rows {
    async fn load(view: &mut ReadView, target: Target) -> Result<Self> {
        let volume = volume::volume(view.rows(), target.spec.volume).await?;
        Ok(Self {
            volume: volume.ok_or_else(|| OperationError::not_found(Kind::Target, &target.spec.name))?,
            nodes: node::nodes(view.rows()).await?,
            target,
        })
    }

    fn facts<'a>(&'a self, view: &'a ReadView) -> Facts<'a> {
        Facts {
            target: &self.target,
            volume: &self.volume,
            nodes: &self.nodes,
            observed: &view.observations,
        }
    }
}

/// Loads the target with this name, or fails with a not-found error. Cancel-safe.
pub async fn require(view: &mut ReadView, name: &str) -> Result<Target> {
    let found = target::target(view.rows(), name).await?;
    found.ok_or_else(|| OperationError::not_found(Kind::Target, name))
}

/// The API object of one target. Cancel-safe.
pub async fn summary(view: &mut ReadView, name: &str) -> Result<objects::Target> {
    let target = require(view, name).await?;
    Ok(status::target(&Rows::load(view, target).await?.facts(view)))
}

/// The API objects of all targets, ordered by name. Cancel-safe.
pub async fn summaries(view: &mut ReadView) -> sqlx::Result<Vec<objects::Target>> {
    summaries_of(view, None).await
}

/// Like [`summaries`]. With a node, only the targets that [belong to it](Facts::belongs_to). Cancel-safe.
pub async fn summaries_of(view: &mut ReadView, node: Option<&str>) -> sqlx::Result<Vec<objects::Target>> {
    let all = target::with_volumes(view.rows()).await?;
    if all.is_empty() {
        return Ok(Vec::new());
    }
    let (nodes, observed) = (&node::nodes(view.rows()).await?, &view.observations);
    Ok(all
        .iter()
        .map(|(target, volume)| Facts {
            target,
            volume,
            nodes,
            observed,
        })
        .filter(|facts| node.is_none_or(|node| facts.belongs_to(node)))
        .map(|facts| status::target(&facts))
        .collect())
}

/// A read view in which a new leader has heard from the nodes, or has stopped waiting for them.
async fn settled_view(ctx: &Context) -> Result<ReadView> {
    let mut reports = ctx.cluster().observed.changes();
    loop {
        let view = ctx.read_view().await?;
        if !view.observations.awaits_nodes() {
            return Ok(view);
        }
        ctx.cluster()
            .wait_for_expected_nodes(&view.end(), &mut reports)
            .await;
    }
}

/// Builds the command that creates a target. Cancel-safe.
pub async fn draft_create(ctx: &Context, request: &TargetSpec) -> Result<Action> {
    if name::check(name::Kind::Volume, &request.name).is_err() {
        let shown: String = request.name.chars().take(name::MAX_NAME).collect();
        return Err(OperationError::invalid(format!(
            "invalid target name {shown:?}: use {}",
            name::NAME_FORM
        )));
    }
    let address = input::address(&request.address).map_err(OperationError::Invalid)?;
    let view = &mut settled_view(ctx).await?;
    let mut spec = StoredTargetSpec {
        name: request.name.clone(),
        volume: require_volume(view, &request.volume).await?.row.volume,
        protocol: request.protocol,
        ip: address.addr(),
        prefix: address.prefix_len(),
        initiators: [].into(),
        nodes: node_list(&request.nodes)?,
    };
    let change = TargetChange {
        allow: request.initiators.clone(),
        secret: request.secret.clone(),
        ..TargetChange::default()
    };
    change_initiators(
        &mut spec,
        &change,
        !request.no_authentication,
        &target::targets(view.rows()).await?,
    )?;
    let action = Action::CreateTarget(spec.clone());
    if view.check(&action).await?? == Outcome::Unchanged {
        return Ok(action);
    }
    let target = Target {
        spec,
        phase: TargetPhase::Creating,
        moving_to: None,
        created: Time::default(),
        revision: 0,
    };
    let rows = Rows::load(view, target).await?;
    let facts = rows.facts(view);
    if let Some(node) = facts.address_owner() {
        let title = format!("the address {} is in use by node {}", address.addr(), node.name);
        return Err(OperationError::state(
            title,
            "",
            "choose an address that no machine has",
        ));
    }
    refuse(
        format!("no node can serve target {}", request.name),
        facts.outage(),
    )?;
    Ok(action)
}

/// Builds the command that changes a target. Cancel-safe.
pub async fn draft_change(
    ctx: &Context,
    name: &str,
    change: &TargetChange,
    expect: Option<u64>,
) -> Result<Action> {
    let view = &mut settled_view(ctx).await?;
    let mut target = require(view, name).await?;
    let authenticates = target.spec.authenticates();
    change_initiators(
        &mut target.spec,
        change,
        authenticates,
        &target::targets(view.rows()).await?,
    )?;
    if let Some(nodes) = &change.nodes {
        target.spec.nodes = node_list(nodes)?;
    }
    let action = Action::ChangeTarget(ChangeTarget {
        spec: target.spec.clone(),
        expect: expect.unwrap_or(target.revision),
    });
    view.check(&action).await??;
    let rows = Rows::load(view, target).await?;
    let facts = rows.facts(view);
    let mut admitted = rows.nodes.iter().filter(|node| facts.admits(node));
    if change.nodes.is_some()
        && facts
            .gateway()
            .is_some_and(|gateway| admitted.all(|node| node.name != gateway))
    {
        refuse(
            format!("target {name} cannot move to any of these nodes"),
            facts.outage(),
        )?;
    }
    Ok(action)
}

/// Builds the command that moves a target. Cancel-safe.
pub async fn draft_move(ctx: &Context, name: &str, to: &str) -> Result<Action> {
    let view = &mut settled_view(ctx).await?;
    let target = require(view, name).await?;
    let rows = Rows::load(view, target).await?;
    let facts = rows.facts(view);
    let node = rows.nodes.iter().find(|node| node.name == to);
    let node = node.ok_or_else(|| OperationError::not_found(Kind::Node, to))?;
    if facts.gateway() != Some(to) {
        refuse(
            format!("target {name} cannot move to node {to}"),
            facts.obstacle(node).or_else(|| facts.outage()),
        )?;
    }
    Ok(Action::MoveTarget(MoveTarget {
        name: name.to_owned(),
        to: to.to_owned(),
    }))
}

fn refuse(title: String, obstacle: Option<String>) -> Result<()> {
    let Some(obstacle) = obstacle else {
        return Ok(());
    };
    Err(OperationError::state(
        title,
        format!("Reason: {obstacle}."),
        "fix the cause, or choose other nodes",
    ))
}

fn node_list(names: &[String]) -> Result<Vec<String>> {
    if names.len() > MAX_NODES {
        return Err(OperationError::invalid(format!(
            "a target can list at most {MAX_NODES} nodes"
        )));
    }
    let mut seen = BTreeSet::new();
    Ok(names
        .iter()
        .map(|name| name.trim())
        .filter(|name| seen.insert(*name))
        .map(str::to_owned)
        .collect())
}

fn change_initiators(
    spec: &mut StoredTargetSpec,
    change: &TargetChange,
    authenticates: bool,
    all: &[Target],
) -> Result<()> {
    let protocol = spec.protocol;
    let fail = |message: &str| Err(OperationError::invalid(message));
    let parse = |names: &[String]| -> Result<BTreeSet<String>> {
        names
            .iter()
            .map(|name| input::initiator(protocol, name).map_err(OperationError::Invalid))
            .collect()
    };
    let (allow, disallow, rotate) = (
        parse(&change.allow)?,
        parse(&change.disallow)?,
        parse(&change.rotate)?,
    );
    let given = change
        .secret
        .as_ref()
        .map(|secret| input::secret(protocol, &secret.0));
    let given = given.transpose().map_err(OperationError::Invalid)?;
    if !authenticates && (given.is_some() || !rotate.is_empty()) {
        return fail("a target without authentication has no secrets");
    }
    if given.is_some() && allow.is_empty() && rotate.is_empty() {
        return fail("a secret needs an initiator to allow, or one whose secret it replaces");
    }
    if let Some(name) = allow.intersection(&disallow).next() {
        return fail(&format!("{name} cannot be both allowed and disallowed"));
    }
    spec.initiators.retain(|name, _| !disallow.contains(name));
    if let Some(name) = rotate.iter().find(|name| !spec.initiators.contains_key(*name)) {
        return fail(&format!("{name} is not an initiator of target {}", spec.name));
    }
    let added = allow.iter().filter(|name| !spec.initiators.contains_key(*name));
    if !(1..=MAX_INITIATORS).contains(&(spec.initiators.len() + added.count())) {
        return fail(&format!("a target needs 1 to {MAX_INITIATORS} initiators"));
    }
    for name in allow.union(&rotate) {
        // A repeated request keeps the secret that the first one generated.
        let mut related = all
            .iter()
            .filter(|one| one.spec.name == spec.name || spec.shares_secrets_with(&one.spec));
        let known = related.find_map(|one| {
            one.spec
                .initiators
                .get(name)?
                .clone()
                .filter(|secret| !secret.is_withheld())
        });
        let secret = given.clone().or(known.filter(|_| !rotate.contains(name)));
        let secret = secret.map_or_else(|| new_secret(protocol), Ok)?;
        spec.initiators
            .insert(name.clone(), authenticates.then_some(secret));
    }
    Ok(())
}

fn new_secret(protocol: TargetProtocol) -> Result<Secret> {
    let random = ring::rand::generate(&ring::rand::SystemRandom::new()).map_err(|_| {
        let title = "cannot generate a secret".to_owned();
        OperationError::Unavailable(Explanation::boxed(
            title,
            "The random number generator failed.",
            "retry the request",
        ))
    })?;
    Ok(input::generate_secret(protocol, random.expose()))
}
