//! The differences between files and a cluster, and the reasons to refuse them. There is no I/O here.
//!
//! The controller cannot check a request against objects that do not exist yet. The rules that span objects are
//! therefore also checked here, against the configuration that the cluster will have. So are the consequences
//! that a value alone shows, because `diff` must work for a viewer, who may not make a dry run.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};
use stor_api::objects::{ConsequenceKind, SCHEDULE_PROPERTY};
use stor_api::size::MIN_PLAUSIBLE_BANDWIDTH;
use stor_client::settings::{self, Kind, PLACEMENT, Request, Rule, Setting, is_internal};

use super::allowed::Allowed;
use super::class_rules;
use super::object::{Object, Objects, all, find, inherited};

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
    pub(super) files: &'a Objects,
    pub(super) changes: Vec<Change<'a>>,
    /// The cluster after the changes.
    pub(super) result: Objects,
    /// Why the changes cannot be applied, with file and line.
    pub(super) refusals: Vec<String>,
    /// The differences that remain after the changes.
    pub(super) unmet: Vec<String>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(files: &'a Objects, cluster: &'a Objects, allowed: &Allowed) -> Self {
        let (mut changes, mut result, mut refusals) = (Vec::new(), cluster.clone(), Vec::new());
        let mut unmet = class_rules::left_behind(files, cluster);
        for (key, wanted) in files {
            let current = cluster.get(key);
            let volume = current.filter(|current| current.kind == Kind::Volume);
            // Its tenant may grow a volume, and must not be able to stop all other changes that way.
            let has_grown =
                volume.is_some_and(|one| one.has("tenant") && one.number("size") > wanted.number("size"));
            unmet.extend(
                has_grown
                    .then(|| wanted.error("size", "it is larger than declared; raise its size in the file")),
            );
            let is_reapplied = volume.is_some_and(|volume| class_rules::is_reapplied(volume, files, cluster));
            let fields = wanted.kind.settings().iter().filter(|field| match field.name {
                "size" if has_grown => false,
                "class" if is_reapplied => true,
                _ => differs(field, wanted, current),
            });
            let change = Change {
                wanted,
                current,
                fields: fields.collect(),
            };
            if change.fields.is_empty() && current.is_none_or(|current| current.excluded.is_none()) {
                continue;
            }
            let mut after = current.unwrap_or(wanted).clone();
            after.settings.values.extend(wanted.values.clone());
            // A new class replaces the rules that an existing volume had. Classes are already in the result.
            if wanted.kind == Kind::Volume && (current.is_none() || change.has("class")) {
                for field in PLACEMENT
                    .into_iter()
                    .chain(["replicas"])
                    .filter(|field| !wanted.has(field))
                {
                    after
                        .settings
                        .values
                        .insert(field, inherited(&result, wanted, field));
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
            change.check(&result, allowed, &mut refuse);
            if let Some(after) = result
                .get(&change.wanted.key())
                .filter(|after| after.kind == Kind::Volume)
            {
                change.check_volume(after, (&result, &usage), allowed, &mut refuse);
            }
        }
        Self {
            files,
            changes,
            result,
            refusals,
            unmet,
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
    /// The API requests, in order.
    pub(super) fn requests(&self, secrets: Map<String, Value>) -> Vec<Request> {
        let change = settings::Change {
            wanted: self.wanted,
            current: self.current.map(|current| &current.settings),
            fields: &self.fields,
        };
        change.requests(secrets)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.fields.iter().any(|field| field.name == name)
    }

    fn check(&self, result: &Objects, allowed: &Allowed, refuse: &mut dyn FnMut(&str, &str)) {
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
        let pool = wanted.text("pool");
        if wanted.kind == Kind::Class
            && self.has("pool")
            && !(pool.is_empty() || all(result, Kind::Pool).any(|one| one.text("name") == pool))
        {
            refuse(
                "pool",
                &format!("pool {pool} is neither in the cluster nor in the files"),
            );
        }
        for name in ["bandwidth", "max_bandwidth"]
            .into_iter()
            .filter(|name| self.has(name))
        {
            let (bytes, kind) = (wanted.number(name), ConsequenceKind::InterruptsIo);
            if (1..MIN_PLAUSIBLE_BANDWIDTH).contains(&bytes) && !allowed.accepts(kind) {
                let remedy = Allowed::remedy(kind);
                refuse(
                    name,
                    &format!(
                        "{bytes} bytes per second would stall its I/O; check its unit, as in 200Mi; {remedy}"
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
            let (old, new) = (field.ty.show(current.get(name)), field.ty.show(wanted.get(name)));
            if field.rule == Rule::Fixed {
                refuse(
                    name,
                    &format!("{name} cannot change from {old} to {new}; keep it, or declare a new {noun}"),
                );
            } else if field.rule == Rule::Rising && wanted.number(name) < current.number(name) {
                let kind = match name {
                    "replicas" => ConsequenceKind::LowersRedundancy,
                    _ => ConsequenceKind::DeletesData,
                };
                let remedy = match name {
                    "size" => "a volume cannot shrink".to_owned(),
                    _ if allowed.accepts(kind) => continue,
                    _ => Allowed::remedy(kind),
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
        (result, usage): (&Objects, &Usage<'_>),
        allowed: &Allowed,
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
            let kind = ConsequenceKind::LowersRedundancy;
            if of_class < current.number("replicas") && !allowed.accepts(kind) {
                let remedy = Allowed::remedy(kind);
                refuse(
                    "class",
                    &format!("the new class has fewer replicas, which deletes data; {remedy}"),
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
        format!("{mark} {}\n{}", self.wanted, self.describe_fields())
    }

    /// One indented line for each field.
    pub(super) fn describe_fields(&self) -> String {
        let line = |Setting { name, ty, .. }: &Setting| {
            let new = ty.show(self.wanted.get(name));
            match self.current.map(|current| ty.show(current.get(name))) {
                Some(old) if old == new => format!("    {name}: {new}, with its present rules\n"),
                Some(old) => format!("    {name}: {old} -> {new}\n"),
                None => format!("    {name}: {new}\n"),
            }
        };
        self.fields
            .iter()
            .copied()
            .filter(|field| field.name != "name")
            .map(line)
            .collect()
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
        tenant.map_or_default(|tenant| tenant.texts("pools")),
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
