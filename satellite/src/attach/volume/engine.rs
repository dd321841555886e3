//! Supervision of a volume's engine: its process and the control link to it.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use stor_host::release::{self, TooOld};
use stor_name::TransportKind;
use stor_replication::ids::{Epoch, VolumeId};
use stor_satellite_control::engine_control::{self, FromEngine, Report, State, ToEngine, Transport};
use tokio::process::Child;
use tokio::time::Instant;

use super::super::process::{self, ProcessId};
use super::{Running, VolumeTask};
use crate::attach::build_id;
use crate::attach::builds::Build;
use crate::attach::engine_link::{HELLO_TIMEOUT, Link, LinkEvent, LinkEventKind};
use crate::attach::next_step::Goal;
use crate::desired::DesiredEngine;

/// Initial and maximum backoff after an engine failure.
const ENGINE_BACK_OFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(10));

/// The failure count is reset after an engine has run for this long.
const ENGINE_STABLE_UPTIME: Duration = Duration::from_secs(30);

/// Reconnect delay after the peer on the control socket was the wrong process or misbehaved.
pub(super) const BAD_PEER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before redialling a lost link.
const REDIAL_DELAY: Duration = Duration::from_millis(50);

impl VolumeTask {
    pub(super) fn spawn(&mut self, epoch: Epoch, now: Instant) {
        let secondary = self.engine.as_ref().filter(|engine| engine.forwards);
        let secondary = secondary.map(|engine| engine.attachment);
        // A secondary engine has no epoch, so the last used epoch does not change.
        let epoch = if secondary.is_some() {
            self.used_epoch
        } else {
            epoch
        };
        // Mark the epoch as used before anything can fail: each epoch allows one attempt, whatever its
        // outcome.
        self.used_epoch = epoch;
        self.clean = None;
        self.free = false;
        if self.connection.is_some() || self.driver.is_some() {
            self.connection_epoch = Some(epoch);
        }
        let context = Arc::clone(&self.context);
        if let Some(attachment) = secondary {
            let recorded = context
                .paths
                .create_engine_dirs(self.volume)
                .map_err(|error| error.to_string())
                .and_then(|()| {
                    let recorded = process::record_secondary(&context.paths, self.volume, attachment);
                    recorded.map_err(|error| error.to_string())
                });
            match recorded {
                Ok(record) => self.secondary = Some(record),
                Err(error) => {
                    tracing::error!(volume = %self.volume, error, "cannot start the engine");
                    self.last_failure = error;
                    return self.back_off(now);
                }
            }
        }
        let program = self.program();
        let clients = self.clients_for(epoch);
        let spawned = process::spawn(
            &program,
            &context.paths,
            self.volume,
            epoch,
            self.connection.as_deref(),
            clients,
        );
        match spawned {
            Ok((process, child)) => {
                tracing::info!(volume = %self.volume, %epoch, %process, build = program.build.id, "engine started");
                self.track_engine(process, epoch, Some((child, &program.build)));
                if let Some(running) = self.running.as_mut().filter(|_| secondary.is_some()) {
                    (running.epoch, running.forwards) = (Epoch(0), secondary);
                }
            }
            Err(error) => {
                self.last_failure = error.to_string();
                self.change.new_engine_failed(format!("did not start ({error})"));
                tracing::error!(volume = %self.volume, %epoch, %error, "cannot start the engine");
                self.back_off(now);
            }
        }
    }

    pub(super) fn track_engine(&mut self, process: ProcessId, epoch: Epoch, child: Option<(Child, &Build)>) {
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

    pub(super) fn dial(&mut self) {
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

    pub(super) fn drop_link(&mut self, retry_after: Duration) {
        for (_, relayed) in std::mem::take(&mut self.relayed) {
            relayed.abort();
        }
        if let Some(running) = &mut self.running {
            running.link = None;
            running.up = false;
            running.hello_received = false;
            running.configured = None;
            self.dial_at = Some(Instant::now() + retry_after);
        }
    }

    pub(super) fn link_event(&mut self, event: LinkEvent) {
        let Some(running) = &mut self.running else {
            return;
        };
        if running.link.as_ref().map(Link::number) != Some(event.link) {
            return;
        }
        match event.kind {
            LinkEventKind::Up { pid } if pid != 0 && pid != running.process.pid() => {
                tracing::warn!(volume = %self.volume, pid, "an unexpected process is listening on the engine's control socket");
                self.drop_link(BAD_PEER_RETRY_INTERVAL);
            }
            LinkEventKind::Up { .. } => running.up = true,
            LinkEventKind::Message(message, descriptor) => self.on_engine_message(*message, descriptor),
            LinkEventKind::Lost(error) => {
                tracing::debug!(volume = %self.volume, %error, "lost the connection to the engine");
                self.drop_link(REDIAL_DELAY);
            }
        }
    }

    pub(super) fn on_engine_message(&mut self, message: FromEngine, descriptor: Option<OwnedFd>) {
        let Some(running) = &mut self.running else {
            return;
        };
        match message {
            FromEngine::Hello {
                volume,
                epoch,
                forwards,
                version,
                ..
            } => {
                if volume != self.volume {
                    tracing::error!(volume = %self.volume, other = %volume, "the engine on the control socket serves a different volume");
                    self.drop_link(BAD_PEER_RETRY_INTERVAL);
                    return;
                }
                if !release::is_supported(&version) {
                    return self.refuse_engine(&version);
                }
                if let Some(epoch) = epoch {
                    running.epoch = epoch;
                    running.forwards = forwards;
                    self.used_epoch = self.used_epoch.max(epoch);
                }
                running.hello_received = true;
                (running.version, running.reported_at) = (version, Some(Instant::now()));
                running.hello_deadline = None;
                if self.connection.is_none()
                    && let Some(descriptor) = descriptor
                {
                    self.connection = Some(Arc::new(descriptor));
                    self.connection_epoch = Some(running.epoch);
                }
                if running.stopping.is_some() {
                    self.send(&ToEngine::Stop);
                }
            }
            FromEngine::Report(report) => {
                running.served |= report.state == State::Serving;
                self.final_losses = (running.epoch, report.lost_offsets.clone());
                let completion = |report: &Report| report.clients.last_completion_us;
                if Some(completion(&report)) != running.report.as_ref().map(completion) {
                    running.progressed_at = Instant::now();
                }
                running.report = Some(report);
                running.reported_at = Some(Instant::now());
            }
            FromEngine::Client(connection) => self.hold_client(connection, descriptor),
            FromEngine::Propose { id, change } => self.relay(id, change),
            FromEngine::Stopped { clean, milestone } => {
                let epoch = running.epoch;
                tracing::info!(volume = %self.volume, %epoch, clean, "the engine reported that it has stopped");
                running.ended = true;
                running.stopping.get_or_insert_with(Instant::now);
                self.clean = clean.then_some(epoch);
                self.final_milestone = (epoch, milestone);
            }
        }
    }

    /// Refuses an engine that did not answer when the satellite started. It is left like one that never answers.
    fn refuse_engine(&mut self, version: &str) {
        let refusal = TooOld::new(format!("the engine of volume {}", self.volume), version).to_string();
        if refusal != self.last_failure {
            tracing::error!("{refusal}");
            self.last_failure = refusal;
        }
        self.drop_link(BAD_PEER_RETRY_INTERVAL);
    }

    pub(super) fn send(&mut self, message: &ToEngine) {
        let Some(running) = &self.running else {
            return;
        };
        if let Some(link) = &running.link
            && running.hello_received
            && !link.send(message)
        {
            tracing::warn!(volume = %self.volume, "the engine is not reading its control socket");
            self.drop_link(BAD_PEER_RETRY_INTERVAL);
        }
    }

    /// Sends the configuration to the engine if it has changed.
    pub(super) fn sync_configuration(&mut self) {
        let (Some(running), Some(volume), Some(engine)) = (&self.running, &self.latest, &self.engine) else {
            return;
        };
        let goal = self.goal();
        let matches_engine = match running.forwards {
            Some(attachment) => engine.forwards && engine.attachment == attachment,
            None => !engine.forwards && volume.row.view.epoch == running.epoch,
        };
        if matches!(goal, Goal::Unknown | Goal::Nothing) || !matches_engine || !running.hello_received {
            return;
        }
        // Without its ublk device, the engine is about to be stopped.
        let Some(transport) = self.engine_transport(engine.transport) else {
            return;
        };
        let config = engine_control::Config {
            name: volume.name.clone(),
            epoch: running.epoch,
            row: volume.row.clone(),
            addresses: volume.addresses.clone(),
            transport,
            read_only: engine.read_only,
            exported: engine.target.is_some() || self.has_file_server(),
            writes_through: engine.target.is_some(),
            sector_size: engine.sector_size,
            limits: if engine.transport.has_clients() {
                engine.limits
            } else {
                engine_control::Limits::default()
            },
            timeouts: engine.timeouts,
            max_poll: self.context.max_poll,
            snapshot: engine.snapshot,
            scrub: engine.scrub,
            encryption: self.key.encryption(),
            attach_token: volume.attach_token.clone(),
            data_socket: Some(self.context.paths.data_socket()),
            identity: self.context.paths.identity(),
            plain: engine.plain,
            forwards: engine.forwards,
            attachment: engine.attachment,
            secondaries: engine.secondaries.clone(),
            secondaries_revision: engine.volume.row.revision,
            session: self.secondary.map_or(0, |record| record.session),
            features: engine_control::Features::SUPPORTED,
        };
        if running.configured.as_ref() == Some(&config) {
            return;
        }
        self.send(&ToEngine::Configure(Box::new(config.clone())));
        if let Some(running) = &mut self.running {
            running.configured = Some(config);
        }
    }

    /// How an engine serves this kind of transport. `None` if its ublk device is missing.
    pub(super) fn engine_transport(&self, kind: TransportKind) -> Option<Transport> {
        Some(match kind {
            TransportKind::Fuse => Transport::Fuse,
            TransportKind::Ublk => match self.driver {
                Some((TransportKind::Ublk, device)) => Transport::Ublk {
                    device,
                    mark: super::super::ublk::mark(&self.context.paths, self.volume),
                },
                _ => return None,
            },
            TransportKind::Nbd => Transport::Nbd {
                path: self.context.paths.nbd_socket(self.volume),
            },
            TransportKind::None => Transport::None,
            TransportKind::Socket => Transport::Socket {
                path: self.context.paths.nbd_socket(self.volume),
            },
        })
    }

    /// Promotes the running secondary engine to primary. The epoch is persisted before the engine learns it,
    /// so the next engine needs a new epoch whatever the outcome.
    pub(super) fn promote(&mut self, epoch: Epoch, now: Instant) {
        self.used_epoch = epoch;
        if let Err(error) = process::record_epoch(&self.context.paths, self.volume, epoch) {
            tracing::error!(volume = %self.volume, %epoch, %error, "cannot promote the secondary engine to primary");
            return self.stop_engine(now);
        }
        if self.connection.is_some() || self.driver.is_some() {
            self.connection_epoch = Some(epoch);
        }
        self.clean = None;
        if let Some(running) = &mut self.running {
            tracing::info!(volume = %self.volume, %epoch, "promoting the secondary engine to primary");
            (running.epoch, running.forwards, running.configured) = (epoch, None, None);
        }
    }

    pub(super) fn stop_engine(&mut self, now: Instant) {
        self.end_engine(&ToEngine::Stop, now);
    }

    pub(super) fn end_engine(&mut self, request: &ToEngine, now: Instant) {
        if let Some(running) = &mut self.running {
            tracing::info!(volume = %self.volume, epoch = %running.epoch, "stopping the engine");
            running.stopping = Some(now);
        }
        self.send(request);
    }

    /// Gives up the device of a failed engine. Its users keep their errors, and the next engine starts once they are
    /// gone. Those of other nodes would stay, so a shared volume must be detached everywhere.
    pub(super) fn renew(&mut self, volume: VolumeId) {
        let is_alone = |engine: &DesiredEngine| !engine.forwards && engine.secondaries.is_empty();
        if volume == self.volume
            && self.engine_state() == Some(State::Failed)
            && self.engine.as_ref().is_some_and(is_alone)
            && self
                .running
                .as_ref()
                .is_some_and(|running| running.stopping.is_none())
        {
            tracing::warn!(%volume, "replacing the failed device for a new user");
            self.set_fenced(true);
            self.stop_engine(Instant::now());
        }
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

    pub(super) fn engine_exited(&mut self, process: ProcessId, status: String) {
        if let Some(running) = self.running.as_mut().filter(|running| running.process == process) {
            running.exited = Some(status);
        }
    }

    /// Handles the engine's exit once all of its messages have been read. Its last message reports whether it
    /// stopped cleanly.
    pub(super) fn process_exit_if_drained(&mut self) {
        let ended = |running: &mut Running| running.exited.is_some() && !running.up;
        if let Some(mut running) = self.running.take_if(ended)
            && let Some(status) = running.exited.take()
        {
            self.on_engine_exit(running, &status);
        }
    }

    fn on_engine_exit(&mut self, running: Running, status: &str) {
        let epoch = running.epoch;
        let stop_requested = running.stopping.is_some();
        if running.since.elapsed() >= ENGINE_STABLE_UPTIME {
            self.failures = 0;
        }
        let was_fenced = running
            .report
            .as_ref()
            .is_some_and(|report| report.state == State::Fenced);
        if !stop_requested && !was_fenced {
            self.note_crash(&running.build, status);
        }
        drop(running);
        self.mark_disconnected();
        self.drop_link(Duration::ZERO);
        self.used_epoch = self.used_epoch.max(epoch);
        if stop_requested {
            tracing::info!(volume = %self.volume, %epoch, status, "engine stopped");
            self.last_failure.clear();
        } else if was_fenced {
            tracing::info!(volume = %self.volume, %epoch, "the engine has exited, because it was fenced");
            "the engine was fenced".clone_into(&mut self.last_failure);
            self.back_off(Instant::now());
        } else {
            tracing::warn!(volume = %self.volume, %epoch, status, "the engine exited unexpectedly");
            process::append_to_log(
                &self.context.paths,
                self.volume,
                &format!("the engine of epoch {epoch} exited unexpectedly: {status}"),
            );
            self.last_failure = format!("the engine exited unexpectedly ({status})");
            self.back_off(Instant::now());
        }
    }

    pub(super) fn back_off(&mut self, now: Instant) {
        let (first, max) = ENGINE_BACK_OFF;
        self.not_before = now + first.saturating_mul(1 << self.failures.min(10)).min(max);
        self.failures = self.failures.saturating_add(1);
    }
}
