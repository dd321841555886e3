//! Translation of LINSTOR's `replicasOnDifferent` and `replicasOnSame` to `spread` and `together`.
//!
//! LINSTOR takes lists of node properties, and Stor one property each. Failure domains are usually nested, so
//! one property of a list implies the others: replicas in different zones are also in different racks. A
//! list without such a property is rejected.
//!
//! `replicasOnSame` can also require a value, as in `zone=a`. Stor only prefers a value, so the driver checks
//! where a new volume was placed. `together` then keeps later replicas there.

use std::collections::BTreeMap;

use stor_api::name;
use stor_api::objects::Pool;
use stor_api::reads;
use tonic::Status;

use super::Controller;
use super::create::retryable_after_create;
use super::parameters::Parameters;
use crate::fields::ZONE;
use crate::status_codes::status;

/// Volume property that records the required node properties.
const LOCATION_PROPERTY: &str = "kubernetes/location";
/// The label that differs for every node. Replicas are on different nodes anyway.
const HOSTNAME: &str = "kubernetes.io/hostname";

type Properties = BTreeMap<String, String>;

impl Controller {
    /// Replaces LINSTOR's lists in the parameters.
    pub(super) async fn resolve_affinity(&self, parameters: &mut Parameters) -> Result<(), Status> {
        if parameters.replicas_on_different.is_empty() && parameters.replicas_on_same.is_empty() {
            return Ok(());
        }
        let mut pools = self.all(reads::pools()).await?;
        pools.retain(|pool| parameters.allows(pool));
        pools.sort_by_key(|pool| std::cmp::Reverse(pool.room_bytes));
        let nodes: Vec<_> = pools.iter().map(|pool| &pool.node_properties).collect();
        resolve(parameters, &nodes)
    }

    /// Checks that the replicas of the new volume `name` are on nodes with the required properties. Deletes
    /// the volume if they are not. The caller holds the volume's lock.
    pub(super) async fn check_location(&self, name: &str, parameters: &Parameters) -> Result<(), Status> {
        let Some(location) = parameters.properties.get(LOCATION_PROPERTY) else {
            return Ok(());
        };
        let retryable = |error| retryable_after_create(name, status(&error));
        let volume = self.client().volume(name).await.map_err(retryable)?;
        if parameters.was_applied_to(&volume) {
            return Ok(());
        }
        let pools = self.client().pools().await.map_err(retryable)?;
        let is_inside = |node: &str| {
            let mut pools = pools.iter();
            pools.any(|pool: &Pool| pool.node == node && has_all(&pool.node_properties, &parameters.location))
        };
        if volume
            .replicas
            .iter()
            .all(|one| one.leaving || is_inside(&one.node))
        {
            return Ok(());
        }
        let rejection = Status::resource_exhausted(format!(
            "cannot place all replicas of volume {name} on nodes with {location}: check their properties \
             with `storctl node list`, and their free space with `storctl pool list`"
        ));
        Err(self.undo_creation(name, rejection).await)
    }
}

/// Whether a node has all of the `required` properties.
pub(super) fn has_all(node: &Properties, required: &Properties) -> bool {
    required.iter().all(|(key, value)| node.get(key) == Some(value))
}

/// `nodes` has the properties of the storage nodes, those with the most space first. Stor's own parameters
/// take precedence.
fn resolve(parameters: &mut Parameters, nodes: &[&Properties]) -> Result<(), Status> {
    let mut different = Vec::new();
    for entry in std::mem::take(&mut parameters.replicas_on_different) {
        let key = property_key(&entry, nodes);
        // With a value, LINSTOR only tries such nodes last.
        if entry.contains('=') || parameters.spread.is_some() {
            parameters.ignored.push(format!("replicasOnDifferent {entry}"));
        } else if key != HOSTNAME {
            different.push(key);
        }
    }
    if !different.is_empty() {
        let implies = |key: &str, other: &str| determines(other, key, nodes, key);
        parameters.spread = Some(strongest("replicasOnDifferent", &different, implies)?);
    }

    let mut same: Vec<_> = parameters.together.iter().cloned().collect();
    for entry in std::mem::take(&mut parameters.replicas_on_same) {
        match entry.split_once('=') {
            Some((key, value)) => {
                same.push(property_key(key, nodes));
                parameters
                    .location
                    .insert(property_key(key, nodes), value.to_owned());
            }
            None if parameters.together.is_some() => {
                parameters.ignored.push(format!("replicasOnSame {entry}"));
            }
            None => same.push(property_key(&entry, nodes)),
        }
    }
    if same.is_empty() {
        return Ok(());
    }
    let implies = |key: &str, other: &str| determines(key, other, nodes, key);
    let together = strongest("replicasOnSame", &same, implies)?;
    if !parameters.location.is_empty() {
        let mut inside = nodes.iter().filter(|node| has_all(node, &parameters.location));
        parameters.near = inside
            .find_map(|node| node.get(&together))
            .map(|value| (together.clone(), value.clone()));
        let pairs = parameters
            .location
            .iter()
            .map(|(key, value)| format!("{key}={value}"));
        let property =
            Properties::from([(LOCATION_PROPERTY.to_owned(), pairs.collect::<Vec<_>>().join(" "))]);
        name::check_properties(&property).map_err(|error| {
            Status::invalid_argument(format!("invalid value for replicasOnSame: {error}"))
        })?;
        parameters.properties.extend(property);
    }
    parameters.together = Some(together);
    Ok(())
}

/// Returns the Stor node property for a LINSTOR property or Kubernetes label. A node property with exactly
/// that name comes first.
fn property_key(given: &str, nodes: &[&Properties]) -> String {
    let bare = given.strip_prefix("Aux/").unwrap_or(given);
    let bare = bare.strip_prefix("topology/").unwrap_or(bare);
    let fallback = if bare == ZONE.0 { ZONE.1 } else { bare };
    let exists = |key: &&str| nodes.iter().any(|node| node.contains_key(*key));
    [given, bare]
        .into_iter()
        .find(exists)
        .unwrap_or(fallback)
        .to_owned()
}

/// Whether nodes with the same value of `cause` have the same value of `effect`. Only nodes with the property
/// `chosen` count, because placement skips the others.
fn determines(cause: &str, effect: &str, nodes: &[&Properties], chosen: &str) -> bool {
    let mut seen = BTreeMap::new();
    let mut eligible = nodes.iter().filter(|node| node.contains_key(chosen));
    eligible.all(|node| match (node.get(cause), node.get(effect)) {
        (Some(cause), Some(effect)) => *seen.entry(cause).or_insert(effect) == effect,
        _ => false,
    })
}

/// Returns the first of `keys` that implies all others.
fn strongest(
    parameter: &str,
    keys: &[String],
    implies: impl Fn(&str, &str) -> bool,
) -> Result<String, Status> {
    let found = keys
        .iter()
        .find(|key| keys.iter().all(|other| implies(key, other)));
    found.cloned().ok_or_else(|| {
        Status::invalid_argument(format!(
            "cannot use {parameter} with the node properties {}: Stor enforces one property, and none of \
             these implies the others; name one, and set it with `storctl node set NODE --property KEY=VALUE`",
            keys.join(", ")
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controller::parameters::words;

    /// Resolves the lists for two zones with two racks each. Both zones have both kinds of power supply.
    fn resolved(different: &str, same: &str) -> Result<Parameters, Status> {
        let nodes = [["a", "1", "x"], ["a", "2", "y"], ["b", "3", "x"], ["b", "4", "y"]].map(|values| {
            let keys = ["zone", "rack", "power"].map(str::to_owned);
            keys.into_iter()
                .zip(values.map(str::to_owned))
                .collect::<Properties>()
        });
        let mut parameters = Parameters {
            replicas_on_different: words(different).collect(),
            replicas_on_same: words(same).collect(),
            ..Parameters::default()
        };
        resolve(&mut parameters, &nodes.each_ref()).map(|()| parameters)
    }

    #[test]
    fn list_becomes_the_property_that_implies_the_others() {
        for (list, spread) in [
            ("rack zone", Some("zone")),
            ("Aux/rack kubernetes.io/hostname", Some("rack")),
            ("topology.kubernetes.io/zone", Some("zone")),
            ("kubernetes.io/hostname zone=a", None),
        ] {
            assert_eq!(resolved(list, "").unwrap().spread.as_deref(), spread, "{list}");
        }
        assert_eq!(resolved("", "zone rack").unwrap().together.unwrap(), "rack");
        resolved("zone power", "").unwrap_err();
        resolved("", "zone power").unwrap_err();
    }

    #[test]
    fn required_value_is_preferred_and_recorded() {
        for (list, key, value) in [("zone=b", "zone", "b"), ("zone=b rack", "rack", "3")] {
            let parameters = resolved("", list).unwrap();
            assert_eq!(parameters.together.unwrap(), key);
            assert_eq!(parameters.near, Some((key.to_owned(), value.to_owned())));
            assert_eq!(parameters.properties.get(LOCATION_PROPERTY).unwrap(), "zone=b");
        }
    }

    #[test]
    fn node_property_with_the_name_of_the_label_is_used() {
        let node = Properties::from([(ZONE.0.to_owned(), "a".to_owned())]);
        assert_eq!(property_key(ZONE.0, &[&node]), ZONE.0);
    }
}
