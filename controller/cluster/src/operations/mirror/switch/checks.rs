//! Checks of a change of role against the groups, the backups and the other clusters' reports.

use futures_util::future::{BoxFuture, join_all};
use stor_backup::{Record, lineage};
use stor_catalogue::Kind;
use stor_catalogue::mirror::{MirrorGroup, Switch};
use stor_decisions::mirror::groups::{Difference, differences, members};
use stor_decisions::mirror::{can_rejoin, final_backup, findings, newer_data, newer_rival, successor};
use tokio::time::timeout_at;
use uuid::Uuid;

use super::{Draft, Entry, MAX_READS, REJOIN_REMEDY};
use crate::cluster::ReadView;
use crate::operations::mirror::select::is_whole;
use crate::operations::mirror::survey::{LOOK_TIMEOUT, member_volumes};
use crate::operations::mirror::{conflict, lines};
use crate::operations::{OperationError, Result, backups::remote_request};

const RIVAL_REMEDY: &str = "run `storctl mirror rejoin`, which keeps this cluster's data as a snapshot";

impl Draft<'_> {
    /// Names the differences between the volumes and their groups. Most of them stop a command for a whole group.
    pub(super) async fn compare_groups(&mut self, view: &mut ReadView) -> Result<()> {
        let (local, is_whole) = (&self.local, is_whole(self.request, &self.groups));
        let mut groups = self.groups.clone();
        if !is_whole {
            let is_forced = |group: &&MirrorGroup| {
                self.switch == Switch::Force && self.entries.iter().any(|one| group.includes(&one.mirror))
            };
            groups = local.recorded.iter().filter(is_forced).cloned().collect();
        }
        let volumes = member_volumes(view, &groups).await?;
        for group in &groups {
            let (name, members) = (&group.membership.name, members(group, &local.mirrors, &volumes));
            let mut refuse = |reason: String, remedy: &str| {
                let title = format!("cannot {} group {name}: {reason}", self.switch.word());
                self.exceptions.push(conflict(title, "", remedy));
            };
            for difference in differences(group, &members, &local.mirrors, local.clusters.own) {
                match (self.switch, &difference) {
                    (Switch::Force, _) | (Switch::Promote, Difference::Left(_)) => {
                        self.warnings
                            .add(&format!("group {name}"), [difference.to_string()]);
                    }
                    (Switch::Promote, Difference::Missing(..)) => refuse(
                        difference.to_string(),
                        &format!("run `storctl mirror create --group {name}`, and retry"),
                    ),
                    (Switch::Promote, Difference::Misnamed(..)) => {
                        refuse(difference.to_string(), "run `storctl volume rename`, and retry");
                    }
                    _ => {}
                }
            }
            let has_primary = members
                .iter()
                .any(|one| one.volume.is_some() && one.standby.is_none());
            for one in &members {
                let is_mirrored = local.mirrors.iter().any(|(mirror, _)| mirror.volume == one.id);
                match self.switch {
                    Switch::Promote
                        if one.volume.is_some() && !is_mirrored && group.primary != local.clusters.own =>
                    {
                        refuse(
                            format!("member {} is no longer mirrored", one.name),
                            "delete that volume and create its standby again, or promote the others by name",
                        );
                    }
                    Switch::Demote(_)
                        if has_primary && one.standby.is_some_and(|one| !one.has_newest_data()) =>
                    {
                        refuse(
                            format!("member {} is the standby of another primary", one.name),
                            "promote it or delete its mirror first, or demote the others by name",
                        );
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Checks the volumes against the newest backups in their remotes.
    pub(super) async fn check_histories(&mut self) -> Result<()> {
        let switch = self.switch;
        let needs_history = |one: &Entry| {
            one.is_due && (switch.is_promotion() || one.mirror.has_newest_data())
                || switch == Switch::Promote && one.mirror.is_primary
                || switch == Switch::Rejoin && one.mirror.follows()
        };
        let (mut unchecked, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut self.entries)
            .into_iter()
            .partition(needs_history);
        self.entries = rest;
        while !unchecked.is_empty() {
            let batch: Vec<_> = unchecked.drain(..unchecked.len().min(MAX_READS)).collect();
            let reads: Vec<_> = batch
                .iter()
                .map(|Entry { mirror, .. }| self.history(&mirror.remote, (mirror.volume, &mirror.source)))
                .collect();
            for (entry, history) in batch.into_iter().zip(join_all(reads).await) {
                match history {
                    Ok(records) => self.check_history(entry, &records),
                    Err(_) if switch == Switch::Force => {
                        let text = "the remote did not answer in time, and may have newer data";
                        self.warnings.add(&entry.volume.name, [text.to_owned()]);
                        self.entries.push(entry);
                    }
                    Err(_) if switch == Switch::Promote && !entry.is_due => {
                        let text = "the remote cannot be read, so another cluster may have taken it over";
                        self.warnings.add(&entry.volume.name, [text.to_owned()]);
                        self.entries.push(entry);
                    }
                    Err(error) if self.exceptions.is_empty() => return Err(error),
                    Err(_) => {}
                }
            }
        }
        self.entries
            .sort_by(|left, right| left.volume.name.cmp(&right.volume.name));
        Ok(())
    }

    /// Reads the newest backups of a volume, which is given by its ID and its name in the remote.
    pub(super) fn history(
        &self,
        name: &str,
        volume: (Uuid, &str),
    ) -> BoxFuture<'static, Result<Vec<Record>>> {
        let mut remotes = self.local.remotes.iter().map(|(one, _)| &one.spec);
        let Some(remote) = remotes.find(|one| one.name == name).cloned() else {
            return Box::pin(std::future::ready(Err(OperationError::not_found(
                Kind::Remote,
                name,
            ))));
        };
        let read = remote_request::history(self.ctx.cluster(), &remote, volume, "");
        let deadline = (self.switch == Switch::Force).then_some(self.deadline);
        Box::pin(async move {
            let history = match deadline {
                Some(deadline) => timeout_at(deadline, read).await,
                None => Ok(read.await),
            };
            let history = history.map_err(|_| remote_request::timed_out(&remote, LOOK_TIMEOUT))??;
            Ok(history.records.unwrap_or_default())
        })
    }

    fn check_history(&mut self, mut entry: Entry, records: &[Record]) {
        let (clusters, name) = (&self.local.clusters, &entry.volume.name);
        let own = entry.mirror.own_tip(clusters.own);
        if matches!(self.switch, Switch::Force | Switch::Rejoin) {
            entry.argument.generation = Some(findings(&entry.mirror, Ok(records), clusters).generation);
        }
        let (obstacle, remedy) = match self.switch {
            Switch::Demote(_) => (newer_rival(&own, records, clusters), RIVAL_REMEDY),
            Switch::Promote if entry.mirror.is_primary => {
                (newer_rival(&own, records, clusters), RIVAL_REMEDY)
            }
            Switch::Promote => {
                entry.mirror.findings = findings(&entry.mirror, Ok(records), clusters);
                self.warnings
                    .add(name, entry.mirror.findings.promotion_risk.clone());
                (
                    final_backup(&entry.mirror, records, clusters).err(),
                    "run `storctl mirror demote` in the primary's cluster; if that site is lost, promote with --force",
                )
            }
            Switch::Force => {
                let found = newer_data(&entry.mirror, records, clusters);
                self.warnings.add(
                    name,
                    found.or_else(|| Some("the remote has no newer data".to_owned())),
                );
                (None, "")
            }
            Switch::Rejoin if !entry.is_due || !entry.mirror.has_newest_data() => {
                entry.argument.has_conflict =
                    findings(&entry.mirror, Ok(records), clusters).conflict.is_some();
                entry.is_due |= entry.argument.has_conflict;
                (None, "")
            }
            // A selection also matches volumes that no other cluster has taken over.
            Switch::Rejoin
                if self.request.names.is_empty()
                    && entry.mirror.is_primary
                    && lineage::rival(&own, records).is_none() =>
            {
                let reason = "no other cluster has taken it over".to_owned();
                if !is_whole(self.request, &self.groups) {
                    return self
                        .warnings
                        .add(name, [format!("{reason}, so it stays a primary")]);
                }
                (
                    Some(reason),
                    "if the other cluster has promoted it, wait for its first backup there; otherwise rejoin the others by name",
                )
            }
            Switch::Rejoin => (
                (!can_rejoin(&own, records))
                    .then(|| "the remote has no backup of another primary".to_owned()),
                REJOIN_REMEDY,
            ),
        };
        match obstacle {
            Some(reason) => self.exceptions.push(conflict(
                format!("cannot {} {name}: {reason}", self.switch.word()),
                "",
                remedy,
            )),
            None => self.entries.push(entry),
        }
    }

    /// Refuses a demotion after which no cluster would serve the volumes.
    pub(super) async fn check_successor(&mut self, successor: Option<Uuid>) {
        let primaries = self
            .entries
            .iter()
            .filter(|one| one.is_due && one.mirror.is_primary);
        let primaries: Vec<_> = primaries
            .map(|one| {
                (
                    one.mirror.remote.clone(),
                    one.mirror.volume,
                    one.volume.name.clone(),
                )
            })
            .collect();
        self.read_sites(primaries.iter().map(|(remote, ..)| remote.clone()).collect())
            .await;
        // One cluster must take over all members of a group.
        let set_size = if is_whole(self.request, &self.groups) {
            usize::MAX
        } else {
            1
        };
        let mut obstacles = Vec::new();
        for (remote, sites) in self.sites.iter().filter(|(one, _)| !self.unread.contains(*one)) {
            let own = primaries.iter().filter(|(other, ..)| other == remote);
            let volumes: Vec<_> = own.map(|(_, id, name)| (*id, name.as_str())).collect();
            for (_, name) in volumes
                .iter()
                .filter(|(id, _)| sites.iter().all(|site| !site.standbys.contains_key(id)))
            {
                let text = "no other cluster reports a standby; a former primary must rejoin before it can take over";
                self.warnings.add(name, [text.to_owned()]);
                self.without_standby.push((*name).to_owned());
            }
            obstacles.extend(
                volumes
                    .chunks(set_size)
                    .flat_map(|set| successor::obstacles(set, successor, sites, &self.local.clusters)),
            );
        }
        if self.options.force {
            self.warnings
                .add("no cluster may be able to take over", obstacles);
        } else if !obstacles.is_empty() {
            self.exceptions.push(conflict(
                "cannot demote: no other cluster is able to take over".to_owned(),
                lines(obstacles),
                "repair the standbys first; if that cluster no longer exists, demote with --force",
            ));
        }
    }
}
