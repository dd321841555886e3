//! What stands between a volume name and the loss of its data, and what a change takes away from it.
//!
//! The comparison knows no commands, so it also holds for new ones. It goes by name, because applications use names,
//! and a rename or a restore puts another volume behind one.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use stor_api::objects::ConsequenceKind::{DeletesData, LowersRedundancy, ReducesBackups};
use stor_api::objects::{Consequence, KEEP_DELETED_PROPERTY};
use stor_catalogue::protection::{Holder, Rules, State};
use stor_catalogue::schedule::{Retention, Schedule, Target};
use stor_input::duration;

use crate::schedule::history;

/// Maximum number of volumes that a message names.
const MAX_NAMED: usize = 5;

/// "volume a", "volumes a, b", or the first names and a count.
pub fn volumes(names: &[String]) -> String {
    let (shown, rest) = names.split_at(names.len().min(MAX_NAMED));
    match (shown, rest.len()) {
        ([one], _) => format!("volume {one}"),
        (_, 0) => format!("volumes {}", shown.join(", ")),
        (_, more) => format!("volumes {} and {more} more", shown.join(", ")),
    }
}

/// How long the trash would keep a volume with these properties, whose class keeps it for `of_class` seconds.
/// `None` if nobody has set a time, so that the default trash applies.
pub fn keep_seconds(properties: &BTreeMap<String, String>, of_class: Option<u64>) -> Option<u64> {
    // Earlier releases stored `1M` for a minute.
    let own = properties.get(KEEP_DELETED_PROPERTY);
    let own = own.and_then(|text| duration::keep_deleted(&text.to_ascii_lowercase()).ok());
    own.or(of_class)
}

fn time_in_trash(holder: &Holder, rules: &Rules) -> Option<u64> {
    let of_class = holder
        .class
        .as_ref()
        .and_then(|class| rules.keep_deleted.get(class));
    keep_seconds(&holder.properties, of_class.copied())
}

/// Whether `tenant` may use the schedule's remote.
fn is_granted(schedule: &Schedule, rules: &Rules, tenant: Option<&str>) -> bool {
    let needed = schedule.spec.remote.as_ref().zip(tenant);
    needed.is_none_or(|(remote, tenant)| rules.grants.get(remote).is_some_and(|all| all.contains(tenant)))
}

/// The schedules whose runs include the volume, also paused ones.
fn schedules<'a>(holder: &'a Holder, rules: &'a Rules) -> impl Iterator<Item = &'a Schedule> {
    let (name, class) = (&holder.name, holder.class.as_deref());
    rules.schedules.iter().filter(move |one| {
        one.covers(name, class, &holder.properties)
            && (one.names(name, class) || is_granted(one, rules, holder.tenant.as_deref()))
    })
}

/// Whether a schedule backs the volume up. One that is paused counts, because it has its own alert.
pub fn has_backup_schedule(holder: &Holder, rules: &Rules) -> bool {
    schedules(holder, rules).any(|one| one.spec.remote.is_some())
}

/// A volume, and the rules at the same time.
type Side<'a> = (&'a Holder, &'a Rules);

/// The schedules that run for `before`, and not for `after`. A `caller` that is a tenant learns nothing of a remote that
/// it may not use.
fn ended<'a>(before: Side<'a>, after: Side<'_>, caller: Option<&str>) -> Vec<&'a Schedule> {
    let running = schedules(after.0, after.1).filter(|one| !one.spec.paused);
    let running: BTreeSet<_> = running.map(|one| one.id).collect();
    schedules(before.0, before.1)
        .filter(|one| !one.spec.paused && !running.contains(&one.id) && is_granted(one, before.1, caller))
        .collect()
}

/// What a schedule's retention rules count.
pub fn kept(schedule: &Schedule) -> &'static str {
    if schedule.spec.remote.is_some() {
        "backups"
    } else {
        "snapshots"
    }
}

/// What a change takes from the volumes that exist before and after it. `unchanged` are further volumes, for which only
/// the rules differ. `caller` is the tenant that asks.
pub fn losses(
    [before, after]: &[State; 2],
    unchanged: &[Holder],
    caller: Option<&str>,
    now: Timestamp,
) -> Vec<Consequence> {
    let later: BTreeMap<_, _> = after.holders.iter().map(|one| (one.id, one)).collect();
    let changed = before
        .holders
        .iter()
        .filter_map(|old| Some((old, *later.get(&old.id)?)));
    let mut pairs: Vec<_> = changed.chain(unchanged.iter().map(|one| (one, one))).collect();
    pairs.retain(|(old, new)| !old.is_deleted && !new.is_deleted);
    pairs.sort_by_key(|(old, _)| &old.name);

    let mut found = Vec::new();
    let mut stops = BTreeMap::<_, Vec<_>>::new();
    let mut trash = BTreeMap::<_, Vec<_>>::new();
    let mut unmirrored = Vec::new();
    for (old, new) in pairs {
        found.extend(fewer_replicas(old, new));
        for schedule in ended((old, &before.rules), (new, &after.rules), caller) {
            let names = stops.entry((&schedule.name, kept(schedule))).or_default();
            names.push(old.name.clone());
        }
        let times = (
            time_in_trash(old, &before.rules),
            time_in_trash(new, &after.rules),
        );
        if let Some(old_time) = times.0.filter(|time| times.1.unwrap_or(0) < *time) {
            trash
                .entry((old_time, times.1))
                .or_default()
                .push(old.name.clone());
        }
        if old.is_mirrored && !new.is_mirrored {
            unmirrored.push(old.name.clone());
        }
    }
    for ((name, noun), names) in stops {
        found.push(end_of_schedule(name, noun, &volumes(&names)));
    }
    for old in &before.rules.schedules {
        let new = after.rules.schedules.iter().find(|one| one.id == old.id);
        if old.spec.target == Target::Catalogue && !old.spec.paused && new.is_none_or(|new| new.spec.paused) {
            found.push(end_of_schedule(&old.name, kept(old), "the catalogue"));
        }
        found.extend(new.and_then(|new| shorter_history(old, new, now)));
    }
    for ((old, new), names) in trash {
        found.push(ReducesBackups.because(match new {
            None => format!(
                "The trash will no longer guarantee {} for {}, and give way when a pool needs the space.",
                duration::exact(old),
                volumes(&names)
            ),
            Some(0) => format!(
                "The trash will no longer keep {} after a deletion.",
                volumes(&names)
            ),
            Some(new) => format!(
                "The trash will keep {} for only {} instead of {}.",
                volumes(&names),
                duration::exact(new),
                duration::exact(old)
            ),
        }));
    }
    if !unmirrored.is_empty() {
        found.push(ReducesBackups.because(format!("The mirroring of {} will end.", volumes(&unmirrored))));
    }
    found
}

fn end_of_schedule(name: &str, noun: &str, subject: &str) -> Consequence {
    ReducesBackups.because(format!("Schedule {name} makes no more {noun} of {subject}."))
}

fn fewer_replicas(old: &Holder, new: &Holder) -> Option<Consequence> {
    let name = &old.name;
    let protected = if old.protected {
        ", although it is protected"
    } else {
        ""
    };
    let message = if new.replicas < old.replicas {
        format!(
            "Volume {name} will keep only {} of its {} replicas{protected}.",
            new.replicas, old.replicas
        )
    } else if new.good_replicas < old.good_replicas.min(new.replicas) {
        format!(
            "Only {} of the {} replicas of volume {name} will be in sync, until the others are rebuilt.",
            new.good_replicas, new.replicas
        )
    } else {
        return None;
    };
    Some(LowersRedundancy.because(message))
}

fn counts(rules: Retention) -> [(&'static str, u16); 4] {
    [
        ("newest", rules.last),
        ("daily", rules.daily),
        ("weekly", rules.weekly),
        ("monthly", rules.monthly),
    ]
}

fn shorter_history(old: &Schedule, new: &Schedule, now: Timestamp) -> Option<Consequence> {
    let (name, noun) = (&old.name, kept(old));
    let pairs = counts(old.spec.retention)
        .into_iter()
        .zip(counts(new.spec.retention));
    let lowered: Vec<String> = pairs
        .filter(|((_, before), (_, after))| after < before)
        .map(|((rule, before), (_, after))| format!("{after} instead of {before} {rule}"))
        .collect();
    if !lowered.is_empty() {
        return Some(DeletesData.because(format!(
            "Schedule {name} will keep {} {noun}, and delete what the new rules do not keep.",
            lowered.join(" and ")
        )));
    }
    if old.is_unconfirmed && !new.is_unconfirmed {
        let rules = counts(new.spec.retention)
            .into_iter()
            .filter(|(_, count)| *count > 0);
        let rules: Vec<_> = rules.map(|(rule, count)| format!("{count} {rule}")).collect();
        return Some(DeletesData.because(format!(
            "Schedule {name} will keep {} {noun}, and delete the others again.",
            rules.join(" and ")
        )));
    }
    if new.spec.cron == old.spec.cron {
        return None;
    }
    let (before, after) = (history(&old.spec, now)?, history(&new.spec, now)?);
    // Before its first run, a schedule has nothing to lose.
    let kind = if old.run.is_some() || old.rewinds > 0 {
        DeletesData
    } else {
        ReducesBackups
    };
    (after < before / 2).then(|| {
        kind.because(format!(
            "The {noun} of schedule {name} will span only {} instead of {}, and older ones will be deleted.",
            duration::exact(after),
            duration::exact(before)
        ))
    })
}

/// What the name of `new` loses against the volume that had it before, which is `former`.
pub fn of_successor(
    former: &Holder,
    new: &Holder,
    rules: &Rules,
    caller: Option<&str>,
) -> Option<Consequence> {
    let name = &new.name;
    // A schedule follows a renamed volume, but stays with the name of a deleted one.
    let mut old = former.clone();
    if old.is_deleted {
        old.name.clone_from(name);
    }
    let stopped = ended((&old, rules), (new, rules), caller).into_iter();
    let mut lacks: Vec<_> = stopped
        .map(|one| format!("the {} of schedule {}", kept(one), one.name))
        .collect();
    let time = time_in_trash(&old, rules).unwrap_or(0);
    let others = [
        (
            time_in_trash(new, rules).unwrap_or(0) < time,
            format!("{} in the trash", duration::exact(time)),
        ),
        (new.replicas < old.replicas, format!("{} replicas", old.replicas)),
        (old.is_mirrored && !new.is_mirrored, "a standby".to_owned()),
        (
            old.protected && !new.protected,
            "the protection against deletion".to_owned(),
        ),
    ];
    lacks.extend(
        others
            .into_iter()
            .filter_map(|(is_lost, what)| is_lost.then_some(what)),
    );
    (!lacks.is_empty()).then(|| {
        ReducesBackups.because(format!(
            "The new volume {name} will lack what the former one has, which is now {}: {}.",
            former.name,
            lacks.join(", ")
        ))
    })
}
