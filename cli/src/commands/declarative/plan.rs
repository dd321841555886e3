//! The differences between files and a cluster, and the reasons to refuse them. There is no I/O here.
//!
//! The controller cannot check a request against objects that do not exist yet. The rules that span objects are
//! therefore also checked here, against the configuration that the cluster will have.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use stor_api::objects::SCHEDULE_PROPERTY;
use stor_input::settings::{Kind, PLACEMENT, Rule, Setting};

use super::object::{Object, Objects, all, find, inherited, is_internal};
use super::value;

/// An object to create or update.
#[derive(Debug)]
pub(super) struct Change<'a> {
    pub(super) wanted: &'a Object,
    pub(super) current: Option<&'a Object>,
    /// The fields that differ from the current object, or from the defaults.
    pub(super) fields: Vec<&'static Setting>,
}

/// All changes, in the order of their kinds.
#[derive(Debug)]
pub(super) struct Plan<'a> {
    pub(super) changes: Vec<Change<'a>>,
    /// The cluster after the changes.
    pub(super) result: Objects,
    /// Why the changes cannot be applied, with file and line.
    pub(super) refusals: Vec<String>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(files: &'a Objects, cluster: &'a Objects) -> Self {
        let (mut changes, mut result, mut refusals) = (Vec::new(), cluster.clone(), Vec::new());
        for (key, wanted) in files {
            let current = cluster.get(key);
            let fields = wanted
                .kind
                .settings()
                .iter()
                .filter(|field| differs(field, wanted, current));
            let change = Change {
                wanted,
                current,
                fields: fields.collect(),
            };
            if change.fields.is_empty() && current.is_none_or(|current| current.excluded.is_none()) {
                continue;
            }
            let mut after = current.unwrap_or(wanted).clone();
            after.values.extend(wanted.values.clone());
            // A new class replaces the rules that an existing volume had. Classes are already in the result.
            if wanted.kind == Kind::Volume && (current.is_none() || change.has("class")) {
                for field in PLACEMENT
                    .into_iter()
                    .chain(["replicas"])
                    .filter(|field| !wanted.has(field))
                {
                    after.values.insert(field, inherited(&result, wanted, field));
                }
            }
            result.insert(key.clone(), after);
            changes.push(change);
        }
        let mut usage = Usage::new();
        for volume in all(&result, Kind::Volume) {
            let (count, bytes) = usage.entry(volume.text("tenant")).or_default();
            (*count, *bytes) = (*count + 1, bytes.saturating_add(volume.number("size")));
        }
        for change in &changes {
            let mut refuse = |field: &str, problem: &str| refusals.push(change.wanted.error(field, problem));
            change.check(&result, &mut refuse);
            if let Some(after) = result
                .get(&change.wanted.key())
                .filter(|after| after.kind == Kind::Volume)
            {
                change.check_volume(after, &result, &usage, &mut refuse);
            }
        }
        Self {
            changes,
            result,
            refusals,
        }
    }
}

/// The number and the total size of the volumes of each tenant.
type Usage<'a> = BTreeMap<&'a str, (u64, u64)>;

fn differs(field: &Setting, wanted: &Object, current: Option<&Object>) -> bool {
    let name = field.name;
    match current {
        _ if field.rule == Rule::Local || !wanted.values.contains_key(name) => false,
        None => wanted.has(name),
        Some(current) if name == "time_zone" => !current.text(name).eq_ignore_ascii_case(wanted.text(name)),
        Some(current) => current.get(name) != wanted.get(name),
    }
}

impl Change<'_> {
    pub(super) fn has(&self, name: &str) -> bool {
        self.fields.iter().any(|field| field.name == name)
    }

    fn check(&self, result: &Objects, refuse: &mut dyn FnMut(&str, &str)) {
        let (wanted, noun) = (self.wanted, self.wanted.kind.noun());
        for (field, kind, name) in wanted.references() {
            if self.has(field) && find(result, kind, name).is_none() {
                refuse(
                    field,
                    &format!(
                        "{} {name:.80} is neither in the cluster nor in the files",
                        kind.noun()
                    ),
                );
            }
        }
        let remote = find(result, Kind::Remote, wanted.text("remote"));
        if wanted.has("catalogue") && remote.is_some_and(|remote| !remote.has("encrypted")) {
            refuse("remote", "a backup of the catalogue needs an encrypted remote");
        }
        let Some(current) = self.current else {
            if wanted.kind == Kind::Node {
                refuse("name", "it is not in the cluster; add it with `storctl join`");
            }
            if wanted.kind == Kind::Pool
                && let Some(other) = all(result, Kind::Pool).find(|other| share_storage(wanted, other))
            {
                refuse("name", &format!("{other} uses the same storage"));
            }
            return;
        };
        if let Some(reason) = current.excluded {
            return refuse("name", &format!("it is {reason}; remove it from the file"));
        }
        for field in &self.fields {
            let name = field.name;
            let (old, new) = (
                value::show(field.ty, current.get(name)),
                value::show(field.ty, wanted.get(name)),
            );
            if field.rule == Rule::Fixed {
                refuse(
                    name,
                    &format!("{name} cannot change from {old} to {new}; keep it, or declare a new {noun}"),
                );
            } else if field.rule == Rule::Rising && wanted.number(name) < current.number(name) {
                let remedy = match name {
                    "size" => "a volume cannot shrink".to_owned(),
                    _ => format!(
                        "to do so, run `storctl {noun} set {} --{} {new}`",
                        wanted.id(),
                        name.replace('_', "-")
                    ),
                };
                refuse(
                    name,
                    &format!("lowering {name} from {old} to {new} deletes data; {remedy}"),
                );
            }
        }
    }

    fn check_volume(
        &self,
        after: &Object,
        result: &Objects,
        usage: &Usage<'_>,
        refuse: &mut dyn FnMut(&str, &str),
    ) {
        let (replicas, owner) = (after.number("replicas"), after.text("tenant"));
        let tenant = find(result, Kind::Tenant, owner);
        if self.wanted.number("min_in_sync") > replicas {
            refuse(
                "min_in_sync",
                &format!("min_in_sync exceeds its {replicas} replicas"),
            );
        }
        if let Some(current) = self.current.filter(|_| self.has("class")) {
            let of_class = inherited(result, after, "replicas").as_u64().unwrap_or(0);
            if replicas < of_class {
                refuse(
                    "replicas",
                    &format!("the new class has {of_class} replicas; raise or remove replicas"),
                );
            }
            if of_class < current.number("replicas") {
                refuse(
                    "class",
                    "the new class has fewer replicas, which deletes data; use `storctl volume set --class`",
                );
            }
            if let Some(field) = PLACEMENT.into_iter().find(|field| self.wanted.has(field)) {
                refuse(
                    field,
                    &format!("a new class replaces the volume's own rules; remove {field}"),
                );
            }
        }
        if self.current.is_none() || self.has("replicas") || self.has("class") {
            let possible = possible_replicas(after, tenant, result);
            if possible < replicas {
                refuse(
                    "replicas",
                    &format!("the pools and the placement rules allow {possible} of {replicas} replicas"),
                );
            }
        }
        if let (Some(tenant), Some(&(count, bytes))) = (tenant, usage.get(owner)) {
            for (field, quota, used) in [("name", "quota_volumes", count), ("size", "quota", bytes)] {
                if self.has(field) && tenant.has(quota) && used > tenant.number(quota) {
                    refuse(
                        field,
                        &format!("the volumes of {tenant} would exceed its {quota}"),
                    );
                }
            }
        }
        let joined = after
            .property(SCHEDULE_PROPERTY)
            .filter(|_| self.has("properties"));
        if let Some(schedule) = joined.and_then(|name| find(result, Kind::Schedule, name)) {
            let remote = find(result, Kind::Remote, schedule.text("remote"));
            if schedule.has("catalogue") {
                refuse(
                    "properties",
                    &format!("{schedule} covers the catalogue, not volumes"),
                );
            } else if tenant.is_some()
                && remote.is_some_and(|remote| !remote.texts("tenants").contains(&owner))
            {
                refuse(
                    "properties",
                    &format!("the remote of {schedule} is not granted to tenant {owner}"),
                );
            }
        }
    }

    /// The lines of `storctl diff`.
    pub(super) fn describe(&self) -> String {
        let mark = if self.current.is_some() { '~' } else { '+' };
        let mut text = format!("{mark} {}\n", self.wanted);
        for Setting { name, ty, .. } in self.fields.iter().filter(|field| field.name != "name") {
            let old = self
                .current
                .map(|current| format!("{} -> ", value::show(*ty, current.get(name))));
            text.extend([format!(
                "    {name}: {}{}\n",
                old.unwrap_or_default(),
                value::show(*ty, self.wanted.get(name))
            )]);
        }
        text
    }

    pub(super) fn to_json(&self) -> Value {
        let fields = self.fields.iter().map(|Setting { name, .. }| {
            let old = self.current.map(|current| current.get(name));
            json!({"field": name, "from": old, "to": self.wanted.get(name)})
        });
        json!({
            "kind": self.wanted.kind.noun(),
            "name": self.wanted.id(),
            "action": if self.current.is_some() { "update" } else { "create" },
            "fields": fields.collect::<Value>(),
        })
    }
}

fn share_storage(pool: &Object, other: &Object) -> bool {
    let overlaps = |field| {
        pool.texts(field)
            .iter()
            .any(|one| other.texts(field).contains(one))
    };
    pool.get("node") == other.get("node")
        && pool.id() != other.id()
        && ["dir", "lvm_thin", "devices"].into_iter().any(overlaps)
}

/// An upper bound for the replicas of a volume. Free space and the state of nodes are left to the controller.
fn possible_replicas(volume: &Object, tenant: Option<&Object>, result: &Objects) -> u64 {
    let allowed = [
        volume.texts("pool"),
        tenant.map(|tenant| tenant.texts("pools")).unwrap_or_default(),
    ];
    let mut domains: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for pool in all(result, Kind::Pool) {
        let node = find(result, Kind::Node, pool.text("node"));
        let value_of = |rule, otherwise| match volume.text(rule) {
            key if key.is_empty() || is_internal(key) => Some(otherwise),
            key => node?.property(key),
        };
        if allowed
            .iter()
            .all(|names| names.is_empty() || names.contains(&pool.text("name")))
            && volume
                .texts("tags")
                .iter()
                .all(|tag| pool.texts("tags").contains(tag))
            && let (Some(group), Some(domain)) =
                (value_of("together", ""), value_of("spread", pool.text("node")))
        {
            domains.entry(group).or_default().insert(domain);
        }
    }
    domains
        .values()
        .map(|group| group.len() as u64)
        .max()
        .unwrap_or(0)
}
