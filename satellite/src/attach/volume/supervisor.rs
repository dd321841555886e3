//! The engine processes of a volume: the running one with its control link, and what the earlier ones have left.

use std::sync::Arc;
use std::time::Duration;

use stor_replication::ids::{Epoch, Milestone, VolumeId};
use stor_satellite_control::engine_control;
use tokio::process::Child;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::sleep_until_some;
use crate::attach::builds::Build;
use crate::attach::engine_link::{HELLO_TIMEOUT, Link, LinkEvent};
use crate::attach::process::{self, ProcessId, SecondaryRecord};
use crate::attach::{Context, build_id, next_step};

/// Initial and maximum backoff after an engine failure.
const ENGINE_BACK_OFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));

/// The failure count is reset after an engine has run for this long.
const ENGINE_STABLE_UPTIME: Duration = Duration::from_secs(30);

/// Capacity of the channels for link events and process exits.
const EVENT_QUEUE_SIZE: usize = 64;

/// An exited process and its exit status.
type Exit = (ProcessId, String);

/// A running engine process and the state it has reported.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) process: ProcessId,
    /// The build ID of the engine's binary. Empty if it could not be determined.
    pub(super) build: String,
    /// Empty until an adopted engine has sent its hello.
    pub(super) version: String,
    pub(super) epoch: Epoch,
    pub(super) since: Instant,
    pub(super) served: bool,
    pub(super) stopping: Option<Instant>,
    /// When it last reported that a request had completed. The deadlines of a drain count from here.
    pub(super) progressed_at: Instant,
    pub(super) ended: bool,
    /// See [`next_step::Engine::Running`].
    pub(super) forwards: Option<u64>,
    pub(super) link: Option<Link>,
    /// The current link is connected, so the engine's last messages may still be unread.
    pub(super) up: bool,
    /// The exit status, once the process has exited.
    pub(super) exited: Option<String>,
    /// See [`next_step::Facts::hello_deadline`].
    pub(super) hello_deadline: Option<Instant>,
    /// The engine has sent its hello on the current link.
    pub(super) hello_received: bool,
    pub(super) configured: Option<engine_control::Config>,
    pub(super) report: Option<engine_control::Report>,
    /// Time of the engine's last report or hello. `None` until its first hello.
    pub(super) reported_at: Option<Instant>,
    watcher: AbortHandle,
}

impl Running {
    /// When the engine is considered hung if it sends no report. `None` until its first hello.
    pub(super) fn unresponsive_at(&self) -> Option<Instant> {
        self.reported_at.map(|at| at + 3 * engine_control::HEARTBEAT)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.watcher.abort();
    }
}

/// The engines of a volume on this node.
#[derive(Debug)]
pub(super) struct Supervisor {
    context: Arc<Context>,
    volume: VolumeId,
    pub(super) running: Option<Running>,
    /// See [`next_step::Facts::used`].
    pub(super) used_epoch: Epoch,
    /// The record of the most recently started secondary engine, if any.
    pub(super) secondary: Option<SecondaryRecord>,
    failures: u32,
    not_before: Instant,
    /// Why the last engine failed to start or exited unexpectedly.
    pub(super) last_failure: String,
    /// See [`next_step::Facts::clean`].
    pub(super) clean: Option<Epoch>,
    /// The milestone that the engine of this epoch reported when it stopped.
    pub(super) final_milestone: (Epoch, Milestone),
    /// The lost sectors in the last report of the engine of this epoch.
    pub(super) final_losses: (Epoch, Vec<u64>),
    links: u64,
    dial_at: Option<Instant>,
    link_events: (mpsc::Sender<LinkEvent>, mpsc::Receiver<LinkEvent>),
    exits: (mpsc::Sender<Exit>, mpsc::Receiver<Exit>),
}

impl Supervisor {
    /// Reads what an earlier agent has recorded about the volume's engines.
    pub(super) fn load(context: &Arc<Context>, volume: VolumeId) -> Self {
        Self {
            context: Arc::clone(context),
            volume,
            running: None,
            used_epoch: process::used_epoch(&context.paths, volume),
            secondary: process::secondary_record(&context.paths, volume),
            failures: 0,
            not_before: Instant::now(),
            last_failure: String::new(),
            clean: None,
            final_milestone: Default::default(),
            final_losses: Default::default(),
            links: 0,
            dial_at: None,
            link_events: mpsc::channel(EVENT_QUEUE_SIZE),
            exits: mpsc::channel(EVENT_QUEUE_SIZE),
        }
    }

    /// Waits for an event of the link. Returns `None` after an exit or a redial. Cancel-safe.
    pub(super) async fn next_event(&mut self) -> Option<LinkEvent> {
        tokio::select! {
            Some(event) = self.link_events.1.recv() => return Some(event),
            Some((process, status)) = self.exits.1.recv() => self.exited(process, status),
            () = sleep_until_some(self.dial_at) => self.dial(),
        }
        None
    }

    pub(super) fn facts(&self) -> next_step::Engine {
        match &self.running {
            None => next_step::Engine::Absent {
                not_before: self.not_before,
            },
            Some(running) => next_step::Engine::Running {
                epoch: running.epoch,
                serving: running.served,
                stopping: running.stopping.map(|since| since.max(running.progressed_at)),
                ended: running.ended,
                forwards: running.forwards,
            },
        }
    }

    /// Closes the link, and dials again after a delay.
    pub(super) fn drop_link(&mut self, retry_after: Duration) {
        if let Some(running) = &mut self.running {
            running.link = None;
            running.up = false;
            running.hello_received = false;
            running.configured = None;
            self.dial_at = Some(Instant::now() + retry_after);
        }
    }

    /// Takes an engine that has exited, with its status, once all of its messages have been read. Its last message reports
    /// whether it stopped cleanly.
    pub(super) fn take_exited(&mut self) -> Option<(Running, String)> {
        let mut running = self
            .running
            .take_if(|running| running.exited.is_some() && !running.up)?;
        if running.since.elapsed() >= ENGINE_STABLE_UPTIME {
            self.failures = 0;
        }
        self.used_epoch = self.used_epoch.max(running.epoch);
        let status = running.exited.take()?;
        Some((running, status))
    }

    /// The number of engines in a row that have failed.
    pub(super) fn failures(&self) -> u32 {
        self.failures
    }

    /// Lets the next engine start at once.
    pub(super) fn forget_failures(&mut self, now: Instant) {
        (self.failures, self.not_before) = (0, now);
    }

    pub(super) fn track(&mut self, process: ProcessId, epoch: Epoch, child: Option<(Child, &Build)>) {
        let (child, build, version) = match child {
            Some((child, build)) => (Some(child), build.id.clone(), build.version.clone()),
            None => (
                None,
                build_id::of_process(process.pid()).unwrap_or_default(),
                String::new(),
            ),
        };
        let exits = self.exits.0.clone();
        let hello_deadline = child.is_none().then(|| Instant::now() + HELLO_TIMEOUT);
        let watcher = tokio::spawn(async move {
            let status = process.wait_for_exit(child).await;
            // The send fails only if the volume's task has exited and no longer needs the result.
            drop(exits.send((process, status)).await);
        })
        .abort_handle();
        self.running = Some(Running {
            process,
            build,
            version,
            epoch,
            since: Instant::now(),
            served: false,
            stopping: None,
            progressed_at: Instant::now(),
            ended: false,
            forwards: None,
            link: None,
            up: false,
            exited: None,
            hello_deadline,
            hello_received: false,
            configured: None,
            report: None,
            reported_at: None,
            watcher,
        });
        self.dial();
    }

    fn dial(&mut self) {
        self.dial_at = None;
        let Some(running) = &mut self.running else {
            return;
        };
        self.links += 1;
        let socket = self.context.paths.control_socket(self.volume);
        running.up = false;
        running.hello_received = false;
        running.configured = None;
        running.link = Some(Link::start(self.links, socket, self.link_events.0.clone()));
    }

    pub(super) fn kill(&mut self, now: Instant, reason: &str) {
        let Some(running) = &mut self.running else {
            return;
        };
        let process = running.process;
        tracing::warn!(volume = %self.volume, %process, reason, "killing the engine");
        // Restart the grace period so that the kill is repeated: the process may be stuck in the kernel.
        running.stopping = Some(now);
        if let Err(error) = process.kill(self.volume, &self.context.paths) {
            tracing::error!(volume = %self.volume, %process, %error, "cannot kill the engine");
        }
    }

    fn exited(&mut self, process: ProcessId, status: String) {
        if let Some(running) = self.running.as_mut().filter(|running| running.process == process) {
            running.exited = Some(status);
        }
    }

    pub(super) fn back_off(&mut self, now: Instant) {
        let (first, max) = ENGINE_BACK_OFF;
        self.not_before = now + first.saturating_mul(1 << self.failures.min(10)).min(max);
        self.failures = self.failures.saturating_add(1);
    }

    /// The state in the engine's last report.
    pub(super) fn state(&self) -> Option<engine_control::State> {
        Some(self.running.as_ref()?.report.as_ref()?.state)
    }

    /// The volume size in bytes from the engine's last report.
    pub(super) fn served_size(&self) -> u64 {
        let report = self.running.as_ref().and_then(|running| running.report.as_ref());
        report.map_or(0, |report| report.size)
    }
}
