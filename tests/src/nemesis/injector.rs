//! Fault injector: applies a schedule of faults to a cluster and reverts them.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::client::Client;
use stor_api::objects::{Attachment, AttachmentState, ControllerRole};

use super::schedule::{Fault, Partition, Step, Victim};
use crate::cluster::{CLIENT, CONTROLLERS, Cluster, SECOND_CLIENT, STORAGE, machine_of};
use crate::network::{Cut, Traffic, both_ways, isolate};
use crate::registers::RegisterWorkload;
use crate::volume::{self, Volume};
use crate::{process, wait};

/// Timeout of an API call. It is short, so that offline controllers do not delay the schedule.
const API_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// Delay between two daemons in a rolling restart.
const ROLLING_RESTART_DELAY: Duration = Duration::from_millis(1500);

/// The action that reverts a fault.
#[derive(Debug)]
enum Undo {
    Start(String),
    Resume(i32),
    Heal(u32),
    Free(String),
    Clock(String),
}

/// A forced takeover in progress.
#[derive(Debug)]
struct TakeOver {
    to: &'static str,
    accepted: bool,
    since: Instant,
}

/// Injects faults into a cluster while a workload uses one of its volumes.
#[derive(Debug)]
pub struct FaultInjector<'a> {
    cluster: &'a Cluster,
    volume: Volume<'a>,
    /// The volume's id. It is cached, because the API may be unavailable when the engine must be found.
    id: String,
    workload: &'a RegisterWorkload,
    client: Client,
    /// The node to which the volume is attached.
    node: &'static str,
    undo: Vec<(Instant, Undo)>,
    take_over: Option<TakeOver>,
    /// Number of completed takeovers.
    pub taken_over: u32,
    /// Number of injected faults.
    pub faults: u32,
}

impl<'a> FaultInjector<'a> {
    /// Creates an injector for a volume that is attached to [`CLIENT`] and used by `workload`.
    pub fn new(
        cluster: &'a Cluster,
        volume: Volume<'a>,
        workload: &'a RegisterWorkload,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            cluster,
            id: volume.get()?.id,
            volume,
            workload,
            client: cluster.client().with_timeout(API_TIMEOUT),
            node: CLIENT,
            undo: Vec::new(),
            take_over: None,
            taken_over: 0,
            faults: 0,
        })
    }

    /// Returns the node to which the volume is currently attached.
    pub fn node(&self) -> &'static str {
        self.node
    }

    /// Injects the scheduled faults, then reverts all that are still active.
    pub fn run(&mut self, steps: &[Step]) -> anyhow::Result<()> {
        let start = Instant::now();
        for step in steps {
            self.run_until(start + step.at)?;
            println!(
                "{:6.1} s  {} completed  {}",
                start.elapsed().as_secs_f32(),
                self.workload.completed(),
                step.fault
            );
            self.inject(step)
                .with_context(|| format!("cannot inject fault {}", step.fault))?;
            self.faults += 1;
        }
        self.heal()
    }

    fn run_until(&mut self, time: Instant) -> anyhow::Result<()> {
        loop {
            self.workload.healthy()?;
            self.advance_takeover()?;
            let now = Instant::now();
            let due = |(when, _): &(Instant, Undo)| *when <= now;
            while let Some(index) = self.undo.iter().position(due) {
                let (_, undo) = self.undo.remove(index);
                self.revert(undo)?;
            }
            if Instant::now() >= time {
                return Ok(());
            }
            thread::sleep(POLL_INTERVAL.min(time.saturating_duration_since(Instant::now())));
        }
    }

    /// Reverts all faults immediately, and waits for a takeover in progress.
    pub fn heal(&mut self) -> anyhow::Result<()> {
        for (_, undo) in std::mem::take(&mut self.undo) {
            self.revert(undo)?;
        }
        self.cluster.network()?.heal_all()?;
        let limit = Instant::now() + wait::LONG;
        while self.take_over.is_some() {
            ensure!(
                Instant::now() < limit,
                "timed out waiting for the takeover of the volume: {:?}",
                self.take_over
            );
            self.run_until(Instant::now() + POLL_INTERVAL)?;
        }
        Ok(())
    }

    fn revert(&self, undo: Undo) -> anyhow::Result<()> {
        match undo {
            Undo::Start(name) => match self.cluster.pid(&name) {
                Some(_) => Ok(()),
                None => self.cluster.start_again(&[&name]),
            },
            Undo::Resume(pid) => {
                // The process may have been killed in the meantime.
                _ = process::resume(pid, &self.cluster.dir());
                Ok(())
            }
            Undo::Heal(cut) => self.cluster.network()?.heal(cut),
            Undo::Free(node) => self.cluster.free_disk(&node),
            Undo::Clock(name) => self.cluster.set_wall_clock(&name, 0),
        }
    }

    fn inject(&mut self, step: &Step) -> anyhow::Result<()> {
        let until = Instant::now() + step.lasts;
        match step.fault {
            Fault::Kill(victim) => self.kill(victim, until),
            Fault::Pause(victim) => {
                for pid in self.pids(victim) {
                    self.pause(pid, until);
                }
                Ok(())
            }
            Fault::Cut(partition) => self.cut(partition, until),
            Fault::FullDisk(number) => {
                let node = storage(number);
                self.undo.push((until, Undo::Free(node.clone())));
                self.cluster.fill_disk(&node)
            }
            Fault::WallClock(number, seconds) => {
                for name in machine(number) {
                    self.cluster.set_wall_clock(&name, seconds)?;
                    self.undo.push((until, Undo::Clock(name)));
                }
                Ok(())
            }
            Fault::BootClock(number, seconds) => {
                let node = storage(number);
                self.kill_if_running(&node)?;
                self.cluster.start_shifted(&node, seconds)
            }
            Fault::Rolling => self.rolling_restart(),
            Fault::TakeOver => {
                self.cut(Partition::Client, until)?;
                self.start_takeover();
                Ok(())
            }
            Fault::TakeOverSplit(number) => {
                self.cut(Partition::Halves(number), until)?;
                self.start_takeover();
                Ok(())
            }
            Fault::TakeOverAsleep => {
                for pid in [self.pids(Victim::Agent), self.pids(Victim::Engine)].concat() {
                    self.pause(pid, until);
                }
                self.start_takeover();
                Ok(())
            }
        }
    }

    fn pause(&mut self, pid: i32, until: Instant) {
        // The process may have just exited, or another fault may have stopped it already.
        if process::pause(pid, &self.cluster.dir()).is_ok() {
            self.undo.push((until, Undo::Resume(pid)));
        }
    }

    fn kill(&mut self, victim: Victim, until: Instant) -> anyhow::Result<()> {
        if victim == Victim::Engine {
            for pid in self.pids(victim) {
                // The engine may have exited in the meantime.
                _ = process::kill(pid, &self.cluster.dir());
            }
            return Ok(());
        }
        for name in self.daemons(victim) {
            self.kill_if_running(&name)?;
            self.undo.push((until, Undo::Start(name)));
        }
        Ok(())
    }

    /// Kills a daemon if it is running.
    fn kill_if_running(&self, name: &str) -> anyhow::Result<()> {
        match self.cluster.pid(name) {
            Some(_) => self.cluster.kill(&[name]),
            None => Ok(()),
        }
    }

    fn daemons(&self, victim: Victim) -> Vec<String> {
        match victim {
            Victim::Storage(number) => vec![storage(number)],
            Victim::Controller(number) => vec![format!("c{number}")],
            Victim::Leader => vec![self.leader()],
            Victim::Machine(number) => machine(number),
            Victim::Agent => vec![self.node.to_owned()],
            Victim::Engine => Vec::new(),
        }
    }

    fn pids(&self, victim: Victim) -> Vec<i32> {
        if victim != Victim::Engine {
            let daemons = self.daemons(victim);
            return daemons.iter().filter_map(|name| self.cluster.pid(name)).collect();
        }
        process::with_arguments(&self.cluster.dir().join(self.node), &["engine", &self.id])
    }

    /// Returns the leader, or the first controller if no leader is known.
    fn leader(&self) -> String {
        let all = self.cluster.run(self.client.controllers()).unwrap_or_default();
        let leader = all.into_iter().find(|c| c.role == ControllerRole::Leader);
        leader.map_or(CONTROLLERS[0].to_owned(), |c| c.name)
    }

    fn cut(&mut self, partition: Partition, until: Instant) -> anyhow::Result<()> {
        let network = self.cluster.network()?;
        let number = network.cut(cuts(partition, self.node, &network.machines()))?;
        self.undo.push((until, Undo::Heal(number)));
        Ok(())
    }

    fn rolling_restart(&mut self) -> anyhow::Result<()> {
        for name in STORAGE.iter().chain(&CONTROLLERS) {
            if let Some(pid) = self.cluster.pid(name) {
                // A stopped process cannot handle SIGTERM.
                process::resume(pid, &self.cluster.dir())?;
                self.cluster.terminate(name)?;
            }
            self.cluster.start_again(&[name])?;
            self.run_until(Instant::now() + ROLLING_RESTART_DELAY)?;
        }
        Ok(())
    }

    fn start_takeover(&mut self) {
        if self.take_over.is_some() {
            return;
        }
        let to = if self.node == CLIENT {
            SECOND_CLIENT
        } else {
            CLIENT
        };
        // From now on the old engine may be fenced at any time.
        self.workload.supersede();
        self.take_over = Some(TakeOver {
            to,
            accepted: false,
            since: Instant::now(),
        });
    }

    /// Advances a takeover: retries the forced attach on the other node until it is accepted, then polls
    /// until that node serves the volume.
    fn advance_takeover(&mut self) -> anyhow::Result<()> {
        let Some(take_over) = &mut self.take_over else {
            return Ok(());
        };
        let to = take_over.to;
        if !take_over.accepted {
            let spec = volume::attachment_spec(to, "socket", true);
            let call = self.client.send(calls::attach(self.volume.name, &spec));
            // The call fails while the cluster has no leader.
            take_over.accepted = self.cluster.run(call).is_ok();
            return Ok(());
        }
        let Some(attachment) = self.attached(to) else {
            return Ok(());
        };
        let medium = self.volume.medium(&attachment)?;
        let elapsed = self.take_over.take().map(|t| t.since.elapsed());
        println!("{:>10} {to} took over the volume after {elapsed:?}", "");
        self.node = to;
        self.taken_over += 1;
        self.workload.start_clients(&medium)
    }

    fn attached(&self, node: &str) -> Option<Attachment> {
        let volume = self.cluster.run(self.client.volume(self.volume.name)).ok()?;
        let mut all = volume.attachments.into_iter();
        all.find(|a| a.node == node && a.state == AttachmentState::Attached)
    }
}

fn storage(number: u8) -> String {
    format!("s{number}")
}

fn machine(number: u8) -> Vec<String> {
    vec![format!("c{number}"), storage(number)]
}

/// Returns the network cuts that implement a partition when the volume is attached to `client`.
pub fn cuts(partition: Partition, client: &str, all: &[&str]) -> Vec<Cut> {
    let machine_name = |number: u8| machine_of(&storage(number));
    let controllers: Vec<String> = (1..=3).map(machine_name).collect();
    match partition {
        Partition::Machine(number) => isolate(&machine_name(number), all, Traffic::All),
        Partition::Client => isolate(client, all, Traffic::All),
        Partition::OneWay {
            machine,
            outward: true,
            traffic,
        } => vec![Cut::between(client, &machine_name(machine), traffic)],
        Partition::OneWay { machine, traffic, .. } => {
            vec![Cut::between(&machine_name(machine), client, traffic)]
        }
        Partition::Control(number) => isolate(&machine_name(number), all, Traffic::Control),
        Partition::ClientControl => isolate(client, all, Traffic::Control),
        Partition::Data(number) => both_ways(client, &machine_name(number), Traffic::Data),
        Partition::Controllers => controllers
            .iter()
            .flat_map(|one| {
                let others = controllers.iter().filter(move |other| *other != one);
                others.map(|other| Cut::between(one, other, Traffic::Control))
            })
            .collect(),
        Partition::Halves(number) => {
            let inside = [machine_name(number), client.to_owned()];
            let outside = all.iter().filter(|other| !inside.iter().any(|one| one == *other));
            outside
                .flat_map(|other| inside.iter().flat_map(|one| both_ways(one, other, Traffic::All)))
                .collect()
        }
    }
}
