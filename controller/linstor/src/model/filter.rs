//! LINSTOR's `select_filter`, and its translation to Stor's placement rules.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stor_api::name::check_property_key;
use stor_api::objects::ClassSpec;

use crate::input::{Flag, Number, stor_name};
use crate::properties::AUX;
use crate::reply::{Code, Error, Result};

/// The replica count without a `place_count`, in LINSTOR and in Stor.
const DEFAULT_REPLICAS: u8 = 2;

/// An absent field keeps the value of the group, and an empty one clears it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Filter {
    pub(crate) place_count: Option<Number>,
    pub(crate) additional_place_count: Option<Number>,
    pub(crate) node_name_list: Option<Vec<String>>,
    pub(crate) storage_pool: Option<String>,
    pub(crate) storage_pool_list: Option<Vec<String>>,
    pub(crate) not_place_with_rsc: Option<Vec<String>>,
    not_place_with_rsc_regex: Option<String>,
    replicas_on_same: Option<Vec<String>>,
    replicas_on_different: Option<Vec<String>>,
    x_replicas_on_different_map: Option<BTreeMap<String, Number>>,
    pub(crate) layer_stack: Option<Vec<String>>,
    provider_list: Option<Vec<String>>,
    pub(crate) diskless_on_remaining: Option<Flag>,
    #[serde(skip_serializing)]
    diskless_type: String,
}

/// The part of a filter that a class can hold. The fields are those of the native API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rules {
    pub(crate) replicas: u8,
    pub(crate) pool: Option<String>,
    pub(crate) spread: Option<String>,
    pub(crate) together: Option<String>,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            replicas: DEFAULT_REPLICAS,
            pool: None,
            spread: None,
            together: None,
        }
    }
}

impl From<&ClassSpec> for Rules {
    fn from(class: &ClassSpec) -> Self {
        Self {
            replicas: if class.replicas == 0 {
                DEFAULT_REPLICAS
            } else {
                class.replicas
            },
            pool: class.pool.clone(),
            spread: class.spread.clone(),
            together: class.together.clone(),
        }
    }
}

impl Filter {
    /// Returns `base` with the fields that this filter has.
    pub(crate) fn over(&self, base: &Self) -> Self {
        let (this, base) = (self.clone(), base.clone());
        let single_pool = this
            .storage_pool
            .map(|pool| Vec::from_iter(Some(pool).filter(|pool| !pool.is_empty())));
        let pools = match this.storage_pool_list {
            Some(list) if !list.is_empty() => Some(list),
            empty => single_pool.or(empty),
        };
        Self {
            place_count: this.place_count.filter(|count| count.0 > 0).or(base.place_count),
            additional_place_count: this.additional_place_count,
            node_name_list: this.node_name_list.or(base.node_name_list),
            storage_pool: None,
            storage_pool_list: pools.or(base.storage_pool_list),
            not_place_with_rsc: this.not_place_with_rsc.or(base.not_place_with_rsc),
            not_place_with_rsc_regex: this.not_place_with_rsc_regex.or(base.not_place_with_rsc_regex),
            replicas_on_same: this.replicas_on_same.or(base.replicas_on_same),
            replicas_on_different: this.replicas_on_different.or(base.replicas_on_different),
            x_replicas_on_different_map: this
                .x_replicas_on_different_map
                .or(base.x_replicas_on_different_map),
            layer_stack: this.layer_stack.or(base.layer_stack),
            provider_list: this.provider_list.or(base.provider_list),
            diskless_on_remaining: this.diskless_on_remaining.or(base.diskless_on_remaining),
            diskless_type: this.diskless_type,
        }
    }

    /// Translates a filter that [`Self::over`] has returned. Refuses what Stor could not honour.
    pub(crate) fn rules(&self) -> Result<Rules> {
        check_layers(self.layer_stack.iter().flatten())?;
        let unsupported = [
            (
                self.not_place_with_rsc_regex
                    .as_ref()
                    .is_some_and(|regex| !regex.is_empty()),
                "not_place_with_rsc_regex",
                "list the resources in not_place_with_rsc",
            ),
            (
                self.x_replicas_on_different_map
                    .as_ref()
                    .is_some_and(|map| !map.is_empty()),
                "x_replicas_on_different",
                "use replicas_on_different",
            ),
            (
                self.provider_list.as_ref().is_some_and(|list| !list.is_empty()),
                "provider_list",
                "select a storage pool",
            ),
            (
                self.diskless_on_remaining == Some(Flag(true)),
                "diskless_on_remaining",
                "run `linstor resource make-available` where a device is needed",
            ),
            (
                !self.diskless_type.is_empty(),
                "placing diskless resources automatically",
                "use `linstor resource make-available` for a device; two replicas need no tie-breaker, because the \
                 controllers provide the quorum",
            ),
        ];
        if let Some((_, field, remedy)) = unsupported.into_iter().find(|(is_set, ..)| *is_set) {
            return Err(Error::unsupported(field).remedy(remedy));
        }
        let pool = match self.storage_pool_list.as_deref().unwrap_or_default() {
            [] => None,
            [pool] => Some(stor_name(pool)?),
            _ => {
                return Err(Error::unsupported("a list of storage pools").remedy(
                    "name one pool, or tag the pools and select them with `storctl class set --tag`",
                ));
            }
        };
        Ok(Rules {
            replicas: self
                .place_count
                .map_or(Ok(DEFAULT_REPLICAS), |count| replica_count(count.0))?,
            pool,
            spread: node_property(self.replicas_on_different.as_deref())?,
            together: node_property(self.replicas_on_same.as_deref())?,
        })
    }

    /// Returns the filter with the rules of its class, which `storctl` may have changed. Keeps the client's
    /// spelling of those that are unchanged.
    pub(crate) fn with_rules(&self, rules: &Rules) -> Self {
        let own = self.rules().unwrap_or_default();
        let mut filter = self.rules().map_or_else(|_| Self::default(), |_| self.clone());
        let aux = |key: &Option<String>| key.as_ref().map(|key| vec![format!("{AUX}{key}")]);
        filter.place_count = Some(Number(rules.replicas.into()));
        if own.pool != rules.pool {
            filter.storage_pool_list = rules.pool.clone().map(|pool| vec![pool]);
        }
        if own.spread != rules.spread {
            filter.replicas_on_different = aux(&rules.spread);
        }
        if own.together != rules.together {
            filter.replicas_on_same = aux(&rules.together);
        }
        filter
    }
}

pub(crate) fn replica_count(count: u64) -> Result<u8> {
    u8::try_from(count).map_err(|_| {
        Error::invalid(format!(
            "invalid place count {count}: Stor allows up to 8 replicas"
        ))
    })
}

/// Refuses every layer except those as which Stor presents itself.
pub(crate) fn check_layers<'a>(layers: impl IntoIterator<Item = &'a String>) -> Result<()> {
    let is_known = |layer: &&String| {
        ["DRBD", "STORAGE"]
            .iter()
            .any(|known| layer.eq_ignore_ascii_case(known))
    };
    match layers.into_iter().find(|layer| !is_known(layer)) {
        None => Ok(()),
        Some(layer) => Err(Error::new(
            Code::UnsupportedLayer,
            format!("Stor does not support the layer {layer}"),
        )
        .remedy("use the layers DRBD and STORAGE; to encrypt a volume, create it with storctl")),
    }
}

/// The native node property of an affinity or anti-affinity rule.
fn node_property(keys: Option<&[String]>) -> Result<Option<String>> {
    let native = match keys.unwrap_or_default() {
        [] => return Ok(None),
        [key] => key
            .strip_prefix(AUX)
            .filter(|key| check_property_key(key).is_ok()),
        _ => None,
    };
    native.map(|key| Some(key.to_owned())).ok_or_else(|| {
        Error::unsupported("this replicas_on_same or replicas_on_different rule")
            .because("Each rule takes one auxiliary node property, without a value.")
            .remedy("name one key such as Aux/zone; to select nodes by a value, list them in node_name_list")
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn filter(value: Value) -> Filter {
        from_value::<Filter>(value).unwrap().over(&Filter::default())
    }

    #[test]
    fn request_overrides_its_group_field_by_field() {
        let group = filter(
            json!({"place_count": "3", "storage_pool": "Fast_1", "replicas_on_different": ["Aux/zone"]}),
        );
        let rules = |request| {
            from_value::<Filter>(request)
                .unwrap()
                .over(&group)
                .rules()
                .unwrap()
        };
        let inherited = rules(json!({"place_count": 0}));
        assert_eq!(
            (inherited.replicas, inherited.pool.as_deref()),
            (3, Some("fast.1"))
        );
        assert_eq!(inherited.spread.as_deref(), Some("zone"));
        assert_eq!(
            rules(json!({"place_count": 2, "storage_pool_list": [], "replicas_on_different": []})),
            Rules::default()
        );
    }

    #[test]
    fn rule_that_stor_cannot_honour_is_refused() {
        for value in [
            json!({"storage_pool_list": ["a", "b"]}),
            json!({"replicas_on_same": ["Aux/zone=a"]}),
            json!({"replicas_on_different": ["Aux/zone", "Aux/rack"]}),
            json!({"layer_stack": ["drbd", "luks", "storage"]}),
            json!({"diskless_on_remaining": true}),
            json!({"place_count": 256}),
        ] {
            assert!(filter(value.clone()).rules().is_err(), "{value}");
        }
    }

    #[test]
    fn class_wins_over_the_record_but_unchanged_rules_keep_their_spelling() {
        let recorded = filter(json!({"place_count": 2, "storage_pool_list": ["Fast_1"]}));
        let mut rules = recorded.rules().unwrap();
        (rules.replicas, rules.spread) = (3, Some("rack".to_owned()));
        let expected =
            json!({"place_count": 3, "storage_pool_list": ["Fast_1"], "replicas_on_different": ["Aux/rack"]});
        assert_eq!(recorded.with_rules(&rules), filter(expected));
    }
}
