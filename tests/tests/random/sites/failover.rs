//! The steps that move the application to the other site, and what their success implies.

use std::thread;

use anyhow::{Context as _, ensure};
use stor_api::objects::{Limits, Mirror, MirrorState, Page, Schedule, Volume};

use super::super::site::{Answer, Site};
use super::super::verdicts::{LOST, NOT_DONE, Outcome, WRONG_BYTE};
use super::work::{detach, schedules_of, stamp_of};
use super::{Pair, Stamps, get, ok};

const PROMOTE: &str = "mirror promote --group shop";

/// The limits and the schedules of each member.
type Settings = Vec<(String, Limits, Vec<Schedule>)>;

fn details(site: &Site, name: &str) -> anyhow::Result<Volume> {
    get(site, &format!("volume describe {name}"))
}

fn promoted(answer: &Answer) -> anyhow::Result<Vec<String>> {
    let page: Page<Mirror> = serde_json::from_value(answer.json.clone())?;
    let primaries = page
        .items
        .into_iter()
        .filter(|one| one.state == MirrorState::Primary);
    Ok(primaries.map(|one| one.name).collect())
}

impl Pair {
    fn settings(&self) -> anyhow::Result<Settings> {
        let site = self.primary();
        let of = |name: &String| {
            Ok((
                name.clone(),
                details(site, name)?.limits,
                schedules_of(site, name)?,
            ))
        };
        self.members.keys().map(of).collect()
    }

    /// The members that a site would let a client write to.
    fn writable(&self, site: &Site) -> anyhow::Result<Vec<String>> {
        let mut volumes: Vec<Volume> = get(site, "volume list")?;
        volumes.retain(|one| !one.standby && self.members.contains_key(&one.name));
        Ok(volumes.into_iter().map(|one| one.name).collect())
    }

    /// Demotes the group, half of the time when the standbys are up to date. Returns `false` if that is refused.
    fn demote(&mut self) -> anyhow::Result<bool> {
        if self.rng.below(2) == 0 {
            self.catch_up()?;
        }
        self.write()?;
        self.members
            .keys()
            .try_for_each(|name| detach(self.primary(), name))?;
        let answer = self.primary().storctl("mirror demote --group shop")?;
        let writable = self.writable(self.primary())?;
        match answer.outcome {
            Outcome::Done => ensure!(writable.is_empty(), "{NOT_DONE}: {writable:?} were not demoted"),
            _ => ensure!(
                writable.len() == self.members.len() && answer.stderr.contains("able to take over"),
                "{NOT_DONE}: the demotion has left {writable:?}: {}",
                answer.stderr
            ),
        }
        self.instants.push(self.members.clone());
        Ok(answer.outcome == Outcome::Done)
    }

    /// Checks that the primary site has the whole application, after a promotion without force.
    fn check_takeover(&self, before: &Settings, answer: &Answer) -> anyhow::Result<()> {
        let (names, output) = (promoted(answer)?, &answer.stderr);
        ensure!(
            names.iter().eq(self.members.keys()),
            "{NOT_DONE}: {names:?} of {:?} were promoted",
            self.members
        );
        for (name, expected) in &self.members {
            let found = stamp_of(self.primary(), name)?;
            ensure!(
                found == *expected,
                "{LOST}: {name} has stamp {found} instead of {expected}"
            );
        }
        for ((name, limits, schedules), (_, new_limits, new_schedules)) in before.iter().zip(self.settings()?)
        {
            ensure!(
                *limits == new_limits,
                "{LOST}: {name} has {new_limits:?} instead of {limits:?}: {output}"
            );
            let is_lost = |old: &&Schedule| {
                new_schedules
                    .iter()
                    .all(|new| (new.keep, new.group) != (old.keep, old.group))
            };
            let lost = schedules.iter().find(is_lost).map(|one| &one.name);
            ensure!(
                lost.is_none(),
                "{LOST}: {name} has lost the schedule {lost:?}: {output}"
            );
        }
        Ok(())
    }

    pub(super) fn switch(&mut self) -> anyhow::Result<Outcome> {
        let before = self.settings()?;
        if !self.demote()? {
            return Ok(Outcome::Refused);
        }
        self.primary = 1 - self.primary;
        self.check_takeover(&before, &ok(self.primary(), PROMOTE)?)?;
        Ok(Outcome::Done)
    }

    /// One operator promotes the standbys while another undoes the demotion.
    pub(super) fn promote_both(&mut self) -> anyhow::Result<Outcome> {
        let before = self.settings()?;
        if !self.demote()? {
            return Ok(Outcome::Refused);
        }
        if self.rng.below(4) > 0 {
            self.wait_for_finals()?;
        }
        let [a, b] = &self.sites;
        let (first, second) = thread::scope(|scope| {
            let first = scope.spawn(|| a.storctl(PROMOTE));
            let second = b.storctl(PROMOTE);
            (first.join(), second)
        });
        let answers = [first.ok().context("the test panicked")??, second?];
        let winners: Vec<_> = (0..2)
            .filter(|site| answers[*site].outcome == Outcome::Done)
            .collect();
        let outputs = answers.each_ref().map(|one| &one.stderr);
        ensure!(
            winners.len() == 1,
            "{NOT_DONE}: {} sites were promoted: {outputs:?}",
            winners.len()
        );
        self.primary = winners[0];
        let writable = self.writable(self.standby())?;
        ensure!(writable.is_empty(), "{NOT_DONE}: both sites have {writable:?}");
        self.check_takeover(&before, &answers[self.primary])?;
        Ok(Outcome::Done)
    }

    /// Waits until a promotion would take equally long at both sites.
    fn wait_for_finals(&self) -> anyhow::Result<()> {
        stor_tests::wait::until(super::PATIENCE, "the standbys have the final backups", || {
            let backups = |site| -> anyhow::Result<Vec<_>> {
                let mut all: Vec<Mirror> = get(site, "mirror list")?;
                all.retain(|one| self.members.contains_key(&one.name));
                Ok(all.into_iter().map(|one| one.backup).collect())
            };
            let demoted = backups(self.primary())?;
            Ok(backups(self.standby())?.iter().all(|one| demoted.contains(one)))
        })
    }

    pub(super) fn force_after_demotion(&mut self) -> anyhow::Result<Outcome> {
        if !self.demote()? {
            return Ok(Outcome::Refused);
        }
        self.disaster().map(|()| Outcome::Done)
    }

    /// Promotes the standbys by force. What the application loses must be named. The old site then rejoins.
    pub(super) fn disaster(&mut self) -> anyhow::Result<()> {
        let (old, newest) = (self.primary, self.instants.last().cloned().unwrap_or_default());
        let is_demoted = self.writable(self.primary())?.is_empty();
        self.primary = 1 - old;
        let answer = ok(self.primary(), &format!("{PROMOTE} --force"))?;
        let (output, mut stamps) = (&answer.stderr, Stamps::new());
        for name in promoted(&answer)? {
            stamps.insert(name.clone(), stamp_of(self.primary(), &name)?);
        }
        let unnamed = |name: &&String| !stamps.contains_key(*name) && !output.contains(*name);
        let missing = self
            .members
            .keys()
            .filter(|name| newest.contains_key(*name))
            .find(unnamed);
        ensure!(
            missing.is_none(),
            "{NOT_DONE}: the promotion says nothing of {missing:?}: {output}"
        );
        ensure!(
            self.is_one_instant(&stamps) || output.contains("different instants"),
            "{WRONG_BYTE}: {stamps:?} are from no instant of {:?}: {output}",
            self.instants
        );
        let is_old = is_demoted
            && stamps
                .iter()
                .any(|(name, stamp)| newest.get(name).is_some_and(|last| stamp < last));
        ensure!(
            !is_old || output.contains("the remote has the"),
            "{LOST}: {stamps:?} lack {newest:?} without a word: {output}"
        );

        // The operator gives up what was not promoted.
        let before = std::mem::replace(&mut self.members, stamps);
        self.former.retain(|name| !self.members.contains_key(name));
        let given_up: Vec<_> = before
            .into_keys()
            .filter(|name| !self.members.contains_key(name))
            .collect();
        for name in &given_up {
            if is_demoted {
                ok(self.standby(), &format!("mirror promote {name} --force"))?;
            }
            self.sites.iter().try_for_each(|site| Self::delete(site, name))?;
        }
        self.members
            .keys()
            .try_for_each(|name| detach(self.standby(), name))?;
        self.run_group()?;
        let rejoin = self.standby().storctl("mirror rejoin --group shop")?;
        let writable = self.writable(self.standby())?;
        ensure!(
            rejoin.outcome == Outcome::Done && writable.is_empty(),
            "{NOT_DONE}: the rejoin has left {writable:?}: {}",
            rejoin.stderr
        );
        // The creation of a standby may have been under way.
        given_up
            .iter()
            .try_for_each(|name| Self::delete(self.primary(), name))?;
        self.former.extend(given_up);
        Ok(())
    }
}
