//! The members of mirror groups, and how this cluster's volumes differ from them.
//!
//! A group has the members that its primary publishes. That is the cluster with the highest generation. A remote that
//! release 0.3.0 wrote has no site file, so the backups that standbys have applied stand in for it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use stor_backup::Description;
use stor_backup::site::{Membership, Site};
use stor_catalogue::mirror::{Mirror, MirrorGroup, StandbyTemplate};
use stor_catalogue::volume::Volume;
use uuid::Uuid;

use super::findings::schedule_of;

/// What this cluster knows about the groups in one remote.
#[derive(Debug)]
pub struct Knowledge<'a> {
    /// ID of the cluster.
    pub cluster: Uuid,
    /// Remote name.
    pub remote: &'a str,
    /// The mirrors of all remotes.
    pub mirrors: &'a [(Mirror, Volume)],
    /// The recorded groups of all remotes.
    pub recorded: &'a [MirrorGroup],
    /// This cluster's group schedules, each with the volumes whose newest data it has.
    pub own: &'a [Membership],
    /// The files of the other clusters, as far as they are known.
    pub others: &'a [Site],
}

/// What one cluster says about a group.
#[derive(Clone)]
struct Statement {
    cluster: Uuid,
    membership: Membership,
    /// See [`MirrorGroup::derived_from`].
    derived_from: Option<(Option<u64>, Uuid)>,
}

/// Whether a statement is about a recorded group. Release 0.3.0, and a file for `apply`, give the schedule another ID in
/// each cluster.
pub fn is_about(cluster: Uuid, membership: &Membership, group: &MirrorGroup) -> bool {
    let has_ended = group.membership.members.is_empty() && group.primary == cluster;
    [group.id, group.membership.id].contains(&membership.id)
        || membership.name == group.membership.name
            && (has_ended || membership.members.keys().any(|id| group.has(*id)))
}

impl Statement {
    fn of_backup(backup: &Description) -> Option<Self> {
        let schedule = schedule_of(backup)?;
        let alone = [backup.volume_id];
        let volumes = backup.group.as_ref().map_or(&alone[..], |group| &group.volumes);
        let members = volumes.iter().filter(|_| schedule.spec.group);
        Some(Self {
            cluster: backup.cluster_id,
            membership: Membership {
                id: schedule.id,
                name: schedule.name,
                generation: backup.lineage.generation(),
                // A record has no names of other volumes.
                members: members.map(|id| (*id, id.to_string())).collect(),
            },
            derived_from: Some(backup.order()),
        })
    }

    fn supersedes(&self, group: &MirrorGroup) -> bool {
        let is_newer = self.derived_from.is_none()
            || group.derived_from.is_some() && group.derived_from <= self.derived_from;
        is_about(self.cluster, &self.membership, group)
            && (self.membership.generation > group.membership.generation
                || self.cluster == group.primary && is_newer)
    }
}

impl Knowledge<'_> {
    fn mirrors(&self) -> impl Iterator<Item = &Mirror> {
        self.mirrors
            .iter()
            .map(|(one, _)| one)
            .filter(|one| one.remote == self.remote)
    }

    fn has_file(&self, cluster: Uuid) -> bool {
        cluster == self.cluster || self.others.iter().any(|site| site.cluster == cluster)
    }

    /// All statements, the weightiest first.
    fn statements(&self) -> Vec<Statement> {
        let files = self.others.iter().map(|site| (site.cluster, &site.groups[..]));
        let published = files
            .chain([(self.cluster, self.own)])
            .flat_map(|(cluster, groups)| {
                groups.iter().map(move |membership| Statement {
                    cluster,
                    membership: membership.clone(),
                    derived_from: None,
                })
            });
        let applied = self
            .mirrors()
            .filter_map(Mirror::followed)
            .filter(|one| !self.has_file(one.cluster_id));
        let mut all: Vec<_> = published
            .chain(applied.filter_map(Statement::of_backup))
            .collect();
        all.sort_by_key(|one| Reverse((one.membership.generation, one.derived_from)));
        all
    }

    fn update(&self, group: &mut MirrorGroup, statements: &[Statement]) {
        let Some(best) = statements.iter().find(|one| one.supersedes(group)) else {
            if self.has_file(group.primary) {
                group.membership.members.clear();
            }
            return;
        };
        let mut membership = best.membership.clone();
        membership.name.clone_from(&group.membership.name);
        membership.generation = membership.generation.max(group.membership.generation);
        if best.cluster == self.cluster {
            // A member that was not promoted with the others still belongs to them.
            let is_standby = |id: &Uuid| {
                self.mirrors()
                    .any(|one| one.volume == *id && !one.has_newest_data())
            };
            let standbys = group
                .membership
                .members
                .clone()
                .into_iter()
                .filter(|(id, _)| is_standby(id));
            membership.members.extend(standbys);
        }
        (group.primary, group.membership, group.derived_from) = (best.cluster, membership, best.derived_from);
    }

    /// The groups of the remote as they should be recorded: those that are followed, and those with a mirror.
    pub fn groups(&self) -> Vec<MirrorGroup> {
        let statements = self.statements();
        let mut groups: Vec<_> = self
            .recorded
            .iter()
            .filter(|one| one.remote == self.remote)
            .cloned()
            .collect();
        for group in &mut groups {
            self.update(group, &statements);
        }
        for one in &statements {
            let Statement {
                cluster, membership, ..
            } = one;
            let is_known = groups.iter().any(|group| is_about(*cluster, membership, group))
                || self.recorded.iter().any(|group| group.id == membership.id);
            if !is_known
                && self
                    .mirrors()
                    .any(|mirror| membership.members.contains_key(&mirror.volume))
            {
                // A former primary follows its whole group.
                let is_own = self.own.iter().any(|own| own.id == membership.id);
                groups.push(MirrorGroup {
                    id: membership.id,
                    remote: self.remote.to_owned(),
                    primary: *cluster,
                    membership: membership.clone(),
                    derived_from: one.derived_from,
                    template: is_own.then(StandbyTemplate::default),
                    ..MirrorGroup::default()
                });
            }
        }
        groups.retain(|group| {
            group.template.is_some() && group.primary != self.cluster
                || self
                    .mirrors()
                    .any(|one| group.includes(one) || group.was_left_by(one))
        });
        groups
    }

    /// What this cluster publishes, given the result of [`Self::groups`].
    pub fn published(&self, groups: &[MirrorGroup]) -> Vec<Membership> {
        let current = |own: &Membership| match groups.iter().find(|one| is_about(self.cluster, own, one)) {
            Some(group) => (group.primary == self.cluster).then(|| group.membership.clone()),
            None => Some(own.clone()),
        };
        let mut published: Vec<_> = self.own.iter().filter_map(current).collect();
        published.retain(|one| !one.members.is_empty());
        published
    }

    /// The groups of other clusters that have this name or ID, each as its primary describes it.
    pub fn offered(&self, key: &str) -> Vec<MirrorGroup> {
        let mut found = self.groups();
        for Statement {
            cluster,
            membership,
            derived_from,
        } in self.statements()
        {
            if !membership.members.is_empty()
                && !found.iter().any(|group| is_about(cluster, &membership, group))
            {
                found.push(MirrorGroup {
                    id: membership.id,
                    remote: self.remote.to_owned(),
                    primary: cluster,
                    membership,
                    derived_from,
                    ..MirrorGroup::default()
                });
            }
        }
        found.retain(|group| is_called(group, key));
        found
    }
}

/// Whether a group has this name or ID.
pub fn is_called(group: &MirrorGroup, key: &str) -> bool {
    group.membership.name == key || key.parse() == Ok(group.membership.id)
}

/// A member of a group, as this cluster has it.
#[derive(Debug)]
pub struct Member<'a> {
    /// Volume ID.
    pub id: Uuid,
    /// Its name here, or else in the primary's cluster.
    pub name: &'a str,
    /// Its volume.
    pub volume: Option<&'a Volume>,
    /// Its mirror, if that is a standby.
    pub standby: Option<&'a Mirror>,
}

/// The members of a group, by name. `volumes` are those that exist.
pub fn members<'a>(
    group: &'a MirrorGroup,
    mirrors: &'a [(Mirror, Volume)],
    volumes: &'a [Volume],
) -> Vec<Member<'a>> {
    let member = |(id, name): (&Uuid, &'a String)| {
        let is_live = |one: &&Volume| !one.is_deleted();
        let volume = volumes.iter().find(|one| one.row.volume.0 == *id).filter(is_live);
        let mut standbys = mirrors.iter().map(|(one, _)| one).filter(|one| one.is_standby());
        Member {
            id: *id,
            name: volume.map_or(name, |one| &one.name),
            volume,
            standby: standbys.find(|one| one.volume == *id),
        }
    };
    let mut members: Vec<_> = group.membership.members.iter().map(member).collect();
    members.sort_by_key(|one| one.name);
    members
}

/// A way in which this cluster's volumes are not the members of their group at one instant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Difference {
    /// A member has no standby, perhaps for a known reason.
    Missing(String, Option<String>),
    /// A standby has not applied a backup.
    Empty(String),
    /// The first members are standbys, and the second are not.
    Split(Vec<String>, Vec<String>),
    /// A standby has the name of another member. The second name is that of its primary.
    Misnamed(String, String),
    /// The standbys have data of several instants. Each entry has the names of one, and its time.
    Instants(Vec<(Vec<String>, String)>),
    /// A standby is no longer a member.
    Left(String),
    /// The primary no longer has the group.
    Ended,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing(name, None) => write!(f, "member {name} has no standby"),
            Self::Missing(name, Some(reason)) => write!(f, "member {name} has no standby: {reason}"),
            Self::Empty(name) => write!(f, "member {name} has no complete copy yet"),
            Self::Split(standbys, others) => {
                write!(
                    f,
                    "some members are standbys ({}), and others are not ({})",
                    standbys.join(", "),
                    others.join(", ")
                )
            }
            Self::Misnamed(own, primary) => {
                write!(
                    f,
                    "standby {own} has the name of another member, and the data of {primary}; rename it"
                )
            }
            Self::Instants(instants) => {
                let parts: Vec<_> = instants
                    .iter()
                    .map(|(names, time)| format!("{} of {time}", names.join(", ")))
                    .collect();
                write!(
                    f,
                    "the members have data of different instants: {}",
                    parts.join("; ")
                )
            }
            Self::Left(name) => write!(
                f,
                "standby {name} is no longer a member, and is not updated with the others"
            ),
            Self::Ended => write!(f, "its primary no longer has the group, or it has no members"),
        }
    }
}

/// Compares the volumes of `cluster` with the members of a group.
pub fn differences(
    group: &MirrorGroup,
    members: &[Member<'_>],
    mirrors: &[(Mirror, Volume)],
    cluster: Uuid,
) -> Vec<Difference> {
    let (mut found, mut instants) = (Vec::new(), BTreeMap::<_, (Vec<_>, _)>::new());
    for member in members {
        let name = member.name.to_owned();
        match member.standby.filter(|one| one.follows()).map(Mirror::followed) {
            Some(Some(backup)) => {
                // Final backups belong together whenever they were made, because no write follows them.
                let instant = backup.group.as_ref().map_or(backup.snapshot_id, |group| group.id);
                let entry = instants.entry((!backup.lineage.is_final()).then_some(instant));
                entry.or_insert((Vec::new(), backup.created.clone())).0.push(name);
            }
            Some(None) => found.push(Difference::Empty(name)),
            None if member.volume.is_none() && group.primary != cluster => {
                found.push(Difference::Missing(name, group.errors.get(&member.id).cloned()));
            }
            None => {}
        }
    }
    let names = |is_standby| {
        let part = members
            .iter()
            .filter(|one| one.volume.is_some() && one.standby.is_some() == is_standby);
        part.map(|one| one.name.to_owned()).collect::<Vec<_>>()
    };
    let (standbys, others) = (names(true), names(false));
    if !standbys.is_empty() && !others.is_empty() {
        found.push(Difference::Split(standbys, others));
    }
    let published = &group.membership.members;
    for member in members.iter().filter(|one| one.standby.is_some()) {
        if published
            .iter()
            .any(|(id, name)| *id != member.id && name == member.name)
        {
            let primary = published.get(&member.id).cloned().unwrap_or_default();
            found.push(Difference::Misnamed(member.name.to_owned(), primary));
        }
    }
    if instants.len() > 1 {
        found.push(Difference::Instants(instants.into_values().collect()));
    }
    let former = mirrors.iter().filter(|(one, _)| group.was_left_by(one));
    found.extend(former.map(|(_, volume)| Difference::Left(volume.name.clone())));
    found.extend((members.is_empty() && group.primary != cluster).then_some(Difference::Ended));
    found
}
