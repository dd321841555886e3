//! The volumes that have the earlier rules of their class, now or after the changes.
//!
//! `apply` gives a declared volume its class again, unless that would take something away. It leaves all others alone,
//! and reports them.

use std::collections::{BTreeMap, BTreeSet};

use stor_client::settings::{Kind, PLACEMENT};

use super::object::{Object, Objects, all, find};

/// Maximum number of volumes that a report names for one class.
const MAX_NAMED: usize = 5;

/// The rules of its class that the existing `volume` would lack. One that a file declares for it does not count.
fn outdated<'a>(volume: &'a Object, files: &Objects, cluster: &Objects) -> BTreeSet<&'a str> {
    let mut rules: BTreeSet<&str> = volume.outdated.iter().map(String::as_str).collect();
    let class = |objects| find(objects, Kind::Class, volume.text("class"));
    if let Some((wanted, current)) = class(files).zip(class(cluster)) {
        rules.extend(
            PLACEMENT
                .into_iter()
                .filter(|rule| wanted.get(rule) != current.get(rule) && !volume.has(rule)),
        );
        if wanted.get("replicas") != current.get("replicas") {
            rules.insert("replicas");
        }
        rules.retain(|rule| *rule != "replicas" || wanted.get(rule) != volume.get(rule));
    }
    if let Some(declared) = files.get(&volume.key()) {
        rules.retain(|rule| !declared.has(rule));
    }
    rules
}

/// Whether `apply` gives the existing `volume` its class again.
pub(super) fn is_reapplied(volume: &Object, files: &Objects, cluster: &Objects) -> bool {
    let name = volume.text("class");
    let class = find(files, Kind::Class, name).or_else(|| find(cluster, Kind::Class, name));
    let Some((declared, class)) = files.get(&volume.key()).zip(class) else {
        return false;
    };
    let replicas = class.number("replicas");
    // The class would replace the volume's own rules.
    declared.text("class") == name
        && !PLACEMENT.into_iter().any(|rule| volume.has(rule))
        && (!declared.has("replicas") || declared.number("replicas") == replicas)
        && replicas >= volume.number("replicas")
        && !outdated(volume, files, cluster).is_empty()
}

/// One line for each class that has volumes which do not follow it now, and which the files leave as they are.
pub(super) fn left_behind(files: &Objects, cluster: &Objects) -> Vec<String> {
    let mut by_class: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for volume in all(cluster, Kind::Volume).filter(|volume| !volume.outdated.is_empty()) {
        let (class, declared) = (volume.text("class"), files.get(&volume.key()));
        let is_concerned = match declared.filter(|declared| declared.has("class")) {
            Some(declared) => declared.text("class") == class,
            None => find(files, Kind::Class, class).is_some(),
        };
        if is_concerned
            && !outdated(volume, files, cluster).is_empty()
            && !is_reapplied(volume, files, cluster)
        {
            by_class.entry(class).or_default().push(volume.text("name"));
        }
    }
    let line = |(class, names): (&str, Vec<&str>)| {
        let (shown, rest) = names.split_at(names.len().min(MAX_NAMED));
        let more = if rest.is_empty() {
            String::new()
        } else {
            format!(" and {} more", rest.len())
        };
        format!(
            "class {class}: these volumes have its earlier rules: {}{more}; run `storctl volume set VOLUME --class {class}`",
            shown.join(", ")
        )
    };
    by_class.into_iter().map(line).collect()
}
