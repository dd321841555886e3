//! Draws the steps of a run from its seed and from what the cluster lists.
//!
//! A fault that matters needs several steps on one object. So a run enables few features and faults (swarm testing),
//! stays with one volume, repeats operations, and often follows a fault with something that meets it.

use stor_tests::cluster::{CLIENT, STORAGE};
use stor_tests::lossy::rng::LossRng;

use super::operations::{
    DELETING, FEATURES, GUEST_FAULTS, Group, OPERATIONS, REACTIONS, RESTARTS, SOAK_FAULTS,
};
use super::verdicts::Outcome;
use super::world::{SCHEDULED, World};

const VOLUMES: [&str; 3] = ["a", "b", "c"];
/// The blocks near which a large volume has data: its start, 2^32 bytes, 2^32 sectors, and its end.
const FAR_APART: [u64; 4] = [0, (1 << 20) - 64, (1 << 29) - 64, (3 << 28) - 200];
const MAKE_ROOM: &str =
    "volume export PEER {dir}/exported --force; volume detach PEER; volume delete PEER --snapshots";

pub(super) type Operation = (Group, u64, &'static str);

fn is_large(start: &Operation) -> bool {
    start.2.contains("3Ti")
}

/// Where a run takes place, which decides its faults.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place<'a> {
    Host,
    Soak,
    /// With this transport.
    Guest(&'a str),
}

pub(super) struct Draw {
    rng: LossRng,
    /// What creates a volume when one is missing.
    start: Operation,
    features: Vec<Group>,
    faults: Vec<Group>,
    may_restart: bool,
    /// Operations that are drawn for every second step.
    favourites: Vec<Operation>,
    last: Option<Operation>,
    /// The starts of the templates to draw next, the last one first.
    reactions: Vec<&'static str>,
    /// The volume that the steps are about.
    volume: String,
    /// Which of its snapshots and backups they are about, counted from the newest.
    nth: usize,
    /// The node whose copy the last fault has struck. Losing one of the others is what hurts.
    struck: String,
}

impl Draw {
    pub(super) fn new(seed: u64, place: Place<'_>) -> Self {
        let mut draw = Self {
            rng: LossRng::new(seed),
            start: OPERATIONS[0],
            features: vec![Group::Io],
            faults: Vec::new(),
            may_restart: place != Place::Soak,
            favourites: Vec::new(),
            last: None,
            reactions: Vec::new(),
            volume: VOLUMES[0].to_owned(),
            nth: 0,
            struck: String::new(),
        };
        let faults = match place {
            Place::Host => [SOAK_FAULTS, RESTARTS].concat(),
            Place::Soak => SOAK_FAULTS.to_vec(),
            Place::Guest(_) => GUEST_FAULTS.to_vec(),
        };
        let may_be_large = place != Place::Soak;
        draw.start = draw.among(|one| one.0 == Group::Start && (may_be_large || !is_large(one)));
        let features = [DELETING, FEATURES, FEATURES].map(|groups| draw.pick(groups));
        draw.features.extend(features);
        if matches!(place, Place::Guest(_)) && draw.chance(30) {
            draw.features.push(Group::ThinPools);
        }
        if draw.start.2.contains("--sector-size") {
            draw.features.push(Group::Sectors);
        }
        draw.faults = (0..draw.pick(&[1, 2, 2, 3]))
            .map(|_| draw.pick(&faults))
            .collect();
        draw
    }

    pub(super) fn favouring(mut self, operations: &[Operation]) -> Self {
        if operations.is_empty() {
            return self;
        }
        // The cluster and the first volume can suit only one of them.
        let chosen = self.pick(operations);
        if chosen.0 == Group::Start {
            self.start = chosen;
        } else if chosen.0 == Group::Sectors {
            self.start = self.among(|one| one.0 == Group::Start && one.2.contains("--sector-size"));
        } else if RESTARTS.contains(&chosen.0) {
            self.faults = vec![chosen.0];
        }
        // An operation may need what the others of its feature leave behind.
        let groups = operations.iter().map(|one| one.0);
        self.features
            .extend(groups.filter(|group| FEATURES.contains(group)));
        self.favourites = operations.to_vec();
        self
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[usize::try_from(self.rng.below(items.len() as u64)).unwrap_or(0)].clone()
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.rng.below(100) < percent
    }

    /// The first step.
    pub(super) fn cluster(&mut self, place: Place<'_>) -> String {
        let has = |group| self.faults.contains(&group);
        let (has_network, needs_s3) = (has(Group::Network), has(Group::Remote));
        let controllers: &[u8] = if has_network {
            &[3]
        } else if has(Group::Catalogue) {
            &[1]
        } else if has(Group::Controllers) {
            &[1, 3, 3, 3]
        } else if place == Place::Host {
            &[1, 3]
        } else {
            // The one CPU of a guest has little time left for idle controllers.
            &[1, 1, 1, 3]
        };
        let controllers = self.pick(controllers);
        let large = if is_large(&self.start) { " large" } else { "" };
        if let Place::Guest(transport) = place {
            return format!("cluster {controllers} thin thin thin{large} {transport}");
        }
        let pools = STORAGE.map(|_| self.pick(&["xfs", "ext4"])).join(" ");
        let option = match (has_network, needs_s3 || self.chance(15)) {
            (true, _) => " network",
            (_, true) => " s3",
            _ => "",
        };
        format!("cluster {controllers} {pools}{large}{option}")
    }

    fn among(&mut self, filter: impl Fn(&Operation) -> bool) -> Operation {
        let found = OPERATIONS.iter().filter(|operation| filter(operation));
        let weighted: Vec<_> = found
            .flat_map(|operation| (0..operation.1).map(|_| *operation))
            .collect();
        self.pick(&weighted)
    }

    fn of_groups(&mut self, groups: &[Group]) -> Operation {
        let group = self.pick(groups);
        self.among(|operation| operation.0 == group)
    }

    fn operation(&mut self) -> Operation {
        if !self.favourites.is_empty() && self.chance(50) {
            return self.pick(&self.favourites.clone());
        }
        let Some(last) = self.last else {
            return self.of_groups(&self.features.clone());
        };
        if let Some((_, reactions)) = REACTIONS.iter().find(|(start, _)| last.2.starts_with(start)) {
            let count = self.pick(&[0, 1, 2, 2, 3, 3]);
            self.reactions = (0..count).map(|_| self.pick(reactions)).collect();
        }
        if (self.faults.contains(&last.0) || self.reactions.is_empty()) && self.chance(20) {
            return self.among(|operation| operation.0 == last.0);
        }
        if let Some(start) = self.reactions.pop() {
            let reaction = self.among(|operation| operation.2.starts_with(start));
            if self.may_restart || !RESTARTS.contains(&reaction.0) {
                return reaction;
            }
        }
        let groups = if self.chance(35) {
            self.faults.clone()
        } else {
            self.features.clone()
        };
        self.of_groups(&groups)
    }

    /// Draws an operation, and runs its steps.
    pub(super) fn advance(&mut self, world: &mut World) -> anyhow::Result<()> {
        let was_fault = self.last.is_some_and(|last| !self.features.contains(&last.0));
        if (!world.faults.is_empty() || world.overload.is_some())
            && self.chance(if was_fault { 10 } else { 45 })
        {
            return world.step("heal").map(drop);
        }
        let usable = world.view.volumes.iter().filter(|one| !one.retired);
        let names: Vec<_> = usable.map(|one| one.name.clone()).collect();
        if names.is_empty() {
            let outcome = self.run(world, self.start.2)?;
            world.summary.count(self.start.2, outcome, 1);
            return Ok(());
        }
        if !names.contains(&self.volume) || self.chance(8) {
            self.volume = self.pick(&names);
        }
        if self.chance(25) {
            self.nth = self.pick(&[0, 0, 1, 1, 2]);
        }
        let operation = self.operation();
        self.last = Some(operation);
        let mut template = operation.2.to_owned();
        if template.contains("COMMAND") {
            let mut groups = self.features.clone();
            groups.retain(|group| FEATURES.contains(group));
            let (_, _, command) = self.of_groups(&groups);
            template = template.replace("COMMAND", command.split("; ").next().unwrap_or_default());
        } else if FEATURES.contains(&operation.0) && !template.contains("ok-to-stop") && self.chance(4) {
            let commands = template.split("; write ").next().unwrap_or_default();
            return self.run(world, &format!("{commands} --dry-run")).map(drop);
        }
        let outcome = self.run(world, &template)?;
        world.summary.count(operation.2, outcome, 1);
        Ok(())
    }

    /// Runs the steps of a template, and returns the outcome of the last one.
    fn run(&mut self, world: &mut World, template: &str) -> anyhow::Result<Outcome> {
        let mut steps = Vec::new();
        for step in template.split("; ") {
            let words = step
                .split(' ')
                .map(|word| self.pick(&word.split('|').collect::<Vec<_>>()));
            steps.push(words.filter(|word| *word != "-").collect::<Vec<_>>().join(" "));
        }
        let mut text = steps.join("; ").replace('&', " ");
        self.provide(world, &text)?;
        for (word, value) in self.values(world) {
            if text.contains(word) {
                let Some(value) = value else {
                    return Ok(Outcome::Refused);
                };
                text = text.replace(word, &value);
                if word == "HOLDER" && self.last.is_some_and(|last| !FEATURES.contains(&last.0)) {
                    self.struck = value;
                }
            }
        }
        text.split("; ")
            .try_fold(Outcome::Refused, |_, step| world.step(step))
    }

    /// Creates what the words in capitals need.
    fn provide(&mut self, world: &mut World, text: &str) -> anyhow::Result<()> {
        let name = self.volume.clone();
        let Some(volume) = world.view.volume(&name) else {
            return Ok(());
        };
        let is_attached = !volume.attachments.is_empty();
        let has_snapshot = world.view.snapshots_of(&name).next().is_some();
        let keeper = if self.chance(70) {
            "schedule run SCHEDULE"
        } else {
            "snapshot create VOLUME@NAME"
        };
        let attach = format!("volume attach VOLUME --node {CLIENT} --transport {{transport}}");
        let schedule = "schedule create auto-VOLUME --cron @yearly --volume VOLUME --keep 1|2 -|-|--remote&r";
        let needs = [
            ("SCHEDULE", volume.schedules.is_empty(), schedule),
            ("SNAPSHOT", !has_snapshot, "snapshot create VOLUME@NAME"),
            (
                "BACKUP",
                world.view.backups_of(&name).count() < 2,
                "backup create VOLUME@NAME",
            ),
            ("HELD", !has_snapshot, keeper),
            ("HELD", !is_attached, &attach),
            ("ATTACHED", !is_attached, &attach),
            ("DETACHED", is_attached, "volume detach VOLUME"),
            ("NEW", world.view.volumes.len() == VOLUMES.len(), MAKE_ROOM),
            ("PEER", world.view.volumes.len() < 2, self.start.2),
        ];
        for (_, _, template) in needs
            .iter()
            .filter(|(word, is_missing, _)| *is_missing && text.contains(word))
        {
            self.run(world, template)?;
        }
        Ok(())
    }

    /// What each word in capitals stands for.
    fn values(&mut self, world: &World) -> Vec<(&'static str, Option<String>)> {
        let volume = self.volume.clone();
        let copies = world.copies(&volume);
        let (holders, others): (Vec<_>, Vec<_>) = STORAGE
            .iter()
            .partition(|node| copies.iter().any(|one| one.node == **node));
        let (used, unused): (Vec<_>, Vec<_>) =
            VOLUMES.iter().partition(|name| world.view.volume(name).is_some());
        let peers: Vec<_> = used.into_iter().filter(|name| *name != volume).collect();
        let spared: Vec<_> = holders
            .iter()
            .copied()
            .filter(|node| *node != self.struck)
            .collect();
        let is_large = world
            .view
            .volume(&volume)
            .is_some_and(|one| one.size_bytes > 1 << 40);
        let offset = self.rng.below(128) + if is_large { self.pick(&FAR_APART) } else { 0 };
        let nth = self.nth;
        let mut any = |names: &[&str]| (!names.is_empty()).then(|| self.pick(names).to_owned());
        vec![
            ("NODE", any(&STORAGE)),
            ("HOLDER", any(&holders)),
            ("SPARED", any(&spared)),
            ("OTHER", any(&others)),
            ("PEER", any(&peers)),
            ("NEW", unused.first().map(|name| (*name).to_owned())),
            ("NAME", Some(format!("n{}", world.tag()))),
            ("OFFSET", Some(offset.to_string())),
            ("SNAPSHOT", Some(format!("{volume}@^{nth}"))),
            ("BACKUP", Some(format!("{volume}@%{nth}"))),
            ("SCHEDULE", Some(format!("{SCHEDULED}{volume}"))),
            ("ATTACHED", Some(volume.clone())),
            ("DETACHED", Some(volume.clone())),
            ("HELD", Some(volume.clone())),
            ("VOLUME", Some(volume)),
        ]
    }
}
