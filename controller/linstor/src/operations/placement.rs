//! Creation of diskful resources. The first ones create the volume, and later ones add replicas.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use stor_api::calls;
use stor_api::objects::{
    Pool, ReplicaCountChange, ReplicaSpec, RestoreSpec, Volume, VolumeSpec, VolumeState,
};
use stor_api::reads;
use stor_client::goal::Poller;
use stor_client::transport::Transport as _;
use stor_client::volume;
use stor_client::volume::staying;

use super::WORK_TIMEOUT;
use crate::client::{Client, MAX_ATTEMPTS, unmet};
use crate::input::stor_name;
use crate::model::definition::{Definition, DefinitionRecord};
use crate::model::filter::{Filter, Rules, replica_count};
use crate::model::group::Group;
use crate::properties::POOL;
use crate::reply::{Code, Entry, Error, Object, Result};

/// The sector size of a DRBD device on an ordinary disk, which disk images and guests expect.
pub(crate) const SECTOR_SIZE: u32 = 512;
/// Maximum number of resources in `not_place_with_rsc`. Each costs a request.
const MAX_AVOIDED: usize = 64;

/// Where replicas may be placed.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) group: Group,
    /// `replicas` is the total that the volume will have.
    pub(crate) rules: Rules,
    /// The Stor names of the allowed nodes. `None` allows all.
    pub(crate) nodes: Option<BTreeSet<String>>,
}

impl Target {
    /// Combines a request's filter with that of the definition's group.
    pub(crate) async fn new(client: &Client, definition: &Definition, request: &Filter) -> Result<Self> {
        let group = definition.group(client).await?;
        let filter = request.over(&group.filter());
        let mut rules = filter.rules()?;
        if let Some(additional) = filter.additional_place_count.filter(|count| count.0 > 0) {
            let existing = definition.volume().map_or(0, |volume| staying(volume).len());
            rules.replicas = replica_count(additional.0.saturating_add(existing as u64))?;
        }
        let record = &definition.record;
        let own_pool = record.volume_props.get(POOL).or(record.props.get(POOL));
        if let (None, Some(pool)) = (&rules.pool, own_pool) {
            rules.pool = Some(stor_name(pool)?);
        }
        let nodes = allowed_nodes(client, &filter).await?;
        Ok(Self { group, rules, nodes })
    }

    /// One more replica on each of the given nodes.
    pub(crate) async fn on_nodes(
        client: &Client,
        definition: &Definition,
        nodes: &[String],
        pool: Option<&str>,
    ) -> Result<Self> {
        let mut filter = Filter::default();
        filter.additional_place_count = Some(crate::input::Number(nodes.len() as u64));
        filter.node_name_list = Some(nodes.to_vec());
        filter.not_place_with_rsc = Some(Vec::new());
        filter.storage_pool = pool.map(str::to_owned);
        Self::new(client, definition, &filter).await
    }

    /// The native request for a new volume, without its size. Repeats no rule of the class, so that a later change
    /// of the class applies.
    fn volume_request(&self, name: &str) -> VolumeSpec {
        let (rules, class) = (&self.rules, self.group.class_rules());
        let own =
            |rule: &Option<String>, of_class: &Option<String>| rule.clone().filter(|_| rule != of_class);
        VolumeSpec {
            name: name.to_owned(),
            class: self.group.class_name().map(str::to_owned),
            replicas: Some(rules.replicas),
            pool: own(&rules.pool, &class.pool),
            spread: own(&rules.spread, &class.spread),
            together: own(&rules.together, &class.together),
            nodes: self.nodes.iter().flatten().cloned().collect(),
            ..VolumeSpec::default()
        }
    }

    /// Like [`Self::volume_request`], for a volume that is restored from a snapshot.
    pub(crate) fn restore_request(&self, name: &str) -> RestoreSpec {
        let new = self.volume_request(name);
        RestoreSpec {
            name: new.name,
            class: new.class,
            replicas: new.replicas,
            pool: new.pool,
            spread: new.spread,
            together: new.together,
            nodes: new.nodes,
            ..RestoreSpec::default()
        }
    }
}

async fn allowed_nodes(client: &Client, filter: &Filter) -> Result<Option<BTreeSet<String>>> {
    let listed = filter.node_name_list.iter().flatten().map(|name| stor_name(name));
    let mut nodes = listed.collect::<Result<BTreeSet<String>>>()?;
    let avoided = filter.not_place_with_rsc.as_deref().unwrap_or_default();
    if avoided.is_empty() {
        return Ok(Some(nodes).filter(|nodes| !nodes.is_empty()));
    }
    if avoided.len() > MAX_AVOIDED {
        return Err(Error::invalid(format!(
            "not_place_with_rsc names more than {MAX_AVOIDED} resources"
        )));
    }
    if nodes.is_empty() {
        let pools: Vec<Pool> = client.api.list(reads::pools()).await?;
        nodes.extend(pools.into_iter().map(|pool| pool.node));
    }
    for name in avoided {
        let other = client.find(reads::volume(&stor_name(name)?)).await?;
        for replica in other.iter().flat_map(|volume| &volume.replicas) {
            nodes.remove(&replica.node);
        }
    }
    if nodes.is_empty() {
        return Err(not_enough_nodes(
            "Every allowed node holds a resource of not_place_with_rsc.",
        ));
    }
    Ok(Some(nodes))
}

fn not_enough_nodes(cause: impl Into<String>) -> Error {
    Error::new(Code::NotEnoughNodes, "not enough available nodes")
        .because(cause)
        .remedy("allow more nodes, add a storage pool, or request fewer replicas")
}

/// Creates replicas until the volume has as many as the target's rules say. Never removes one.
pub(crate) async fn place(client: &Client, definition: &Definition, target: &Target) -> Result<Vec<Entry>> {
    let before = definition.volume().map_or_default(staying);
    let Some(missing @ 1..) = usize::from(target.rules.replicas).checked_sub(before.len()) else {
        let message = format!(
            "{} already has {} diskful resources",
            definition.name(),
            before.len()
        );
        return Ok(vec![Entry::info(message)]);
    };
    match definition.volume() {
        None => create_volume(client, definition, target).await?,
        Some(volume) => add_replicas(client, definition, volume, target, missing).await?,
    }
    let volume = wait_until_created(client, definition).await?;
    let new = volume
        .replicas
        .iter()
        .filter(|new| before.iter().all(|old| old.id != new.id));
    Ok(new
        .map(|replica| Object::Resource.created(definition.name()).on(&replica.node))
        .collect())
}

/// Checks that a definition can get a volume, and ties the record to that volume.
pub(crate) async fn prepare_volume(client: &Client, definition: &Definition) -> Result<()> {
    if let Some(old) = &definition.native {
        let (cause, remedy) = if old.retired {
            (
                "It is kept for its snapshots.",
                "delete the snapshots, or restore one to a new definition",
            )
        } else {
            (
                "Its replicas are being removed.",
                "retry when `storctl volume list` no longer shows it",
            )
        };
        let message = format!("the previous volume of {} still exists", definition.name());
        return Err(Error::new(Code::Busy, message).because(cause).remedy(remedy));
    }
    let tie = |record: &mut DefinitionRecord| record.outlives_volume = false;
    client.edit(&definition.key, tie).await.map(drop)
}

async fn create_volume(client: &Client, definition: &Definition, target: &Target) -> Result<()> {
    let size_kib = definition.size_kib().ok_or_else(|| {
        let name = definition.name();
        Error::invalid(format!("resource definition {name} has no volume definition")).remedy(format!(
            "create it first: linstor volume-definition create {name} SIZE"
        ))
    })?;
    prepare_volume(client, definition).await?;
    let of_class = target
        .group
        .class
        .as_ref()
        .and_then(|class| class.spec.sector_size);
    let mut request = target.volume_request(&definition.key);
    request.size_bytes = size_kib.saturating_mul(1024);
    request.sector_size = Some(of_class.unwrap_or(SECTOR_SIZE));
    client.api.send(calls::create_volume(&request)).await?;
    Ok(())
}

async fn add_replicas(
    client: &Client,
    definition: &Definition,
    volume: &Volume,
    target: &Target,
    missing: usize,
) -> Result<()> {
    let (rules, of_group) = (&target.rules, target.group.filter().rules()?);
    if (&rules.spread, &rules.together) != (&of_group.spread, &of_group.together) {
        return Err(
            Error::unsupported("other affinity rules for the additional replicas of a volume")
                .remedy("set the rules in a resource group, and move the definition into it"),
        );
    }
    if volume.state == VolumeState::Creating {
        wait_until_created(client, definition).await?;
    }
    // This is atomic, and the only way for a tenant.
    if target.nodes.is_none() && rules.pool == target.group.class_rules().pool {
        return set_replica_count(client, definition, |existing| existing.max(rules.replicas.into())).await;
    }
    let mut pools: Vec<Pool> = client.api.list(reads::pools()).await?;
    pools.retain(|pool| {
        target
            .nodes
            .as_ref()
            .is_none_or(|nodes| nodes.contains(&pool.node))
            && rules.pool.as_ref().is_none_or(|name| *name == pool.name)
            && volume.replicas.iter().all(|replica| replica.node != pool.node)
    });
    let candidates: BTreeSet<&str> = pools.iter().map(|pool| pool.node.as_str()).collect();
    if candidates.len() < missing {
        let found = candidates.len();
        return Err(not_enough_nodes(format!(
            "{missing} more replicas are needed, and {found} allowed nodes have a matching pool."
        )));
    }
    pools.sort_by_key(|pool| Reverse(pool.free_bytes));
    let (mut added, mut failure) = (BTreeSet::new(), None);
    for pool in &pools {
        if added.len() == missing || added.contains(&pool.node) {
            continue;
        }
        let spec = ReplicaSpec {
            node: Some(pool.node.clone()),
            pool: Some(pool.name.clone()),
            replaces: None,
        };
        match client
            .api
            .send(calls::create_replica(&definition.key, &spec))
            .await
        {
            Ok(_) => drop(added.insert(&pool.node)),
            Err(problem) if problem.code() == "no-placement" => failure = Some(problem.into()),
            Err(problem) => return Err(problem.into()),
        }
    }
    set_replica_count(client, definition, |existing| existing).await?;
    failure.filter(|_| added.len() < missing).map_or(Ok(()), Err)
}

/// Sets the volume's replica count, given the number that it has. The default minimum of in-sync replicas follows it.
pub(crate) async fn set_replica_count(
    client: &Client,
    definition: &Definition,
    count: impl Fn(usize) -> usize,
) -> Result<()> {
    for _ in 0..MAX_ATTEMPTS {
        let volume = definition.reload_volume(client).await?;
        let replicas = u8::try_from(count(staying(&volume).len())).unwrap_or(u8::MAX);
        let change = ReplicaCountChange {
            replicas,
            min_in_sync: None,
        };
        let call = calls::set_replica_count(&definition.key, &change);
        // Without the condition, this could undo a concurrent change of the replicas.
        match client.api.send_if(volume.revision, call).await {
            Err(problem) if problem.code() == "changed" => {}
            result => return Ok(result.map(drop)?),
        }
    }
    Err(Error::new(Code::Busy, format!("{} keeps changing", definition.name())).remedy("retry the request"))
}

/// Waits until the storage of every replica exists. As in LINSTOR, a resync continues afterwards.
pub(crate) async fn wait_until_created(client: &Client, definition: &Definition) -> Result<Volume> {
    let (name, read) = (definition.name(), reads::volume(&definition.key));
    let mut poller = Poller::new(WORK_TIMEOUT);
    let created = poller.watch(client, read, |found| {
        volume::created_on_all_nodes(&definition.key, found)
    });
    created
        .await?
        .map_err(|cause| unmet(&format!("the creation of {name}"), cause))
}
