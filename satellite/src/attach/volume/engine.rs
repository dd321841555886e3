//! The conversation with a volume's engine: its start, its configuration, its messages and its end.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use stor_host::release::{self, TooOld};
use stor_name::TransportKind;
use stor_replication::ids::{Epoch, VolumeId};
use stor_satellite_control::engine_control::{self, FromEngine, Report, State, ToEngine, Transport};
use tokio::time::Instant;

use super::VolumeTask;
use crate::attach::engine_link::{Link, LinkEvent, LinkEventKind};
use crate::attach::next_step::Goal;
use crate::attach::process;
use crate::desired::DesiredEngine;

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
            self.supervisor.used_epoch
        } else {
            epoch
        };
        // Mark the epoch as used before anything can fail: each epoch allows one attempt, whatever its
        // outcome.
        self.supervisor.used_epoch = epoch;
        self.supervisor.clean = None;
        self.device.engine_starts(epoch);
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
                Ok(record) => self.supervisor.secondary = Some(record),
                Err(error) => {
                    tracing::error!(volume = %self.volume, error, "cannot start the engine");
                    self.supervisor.last_failure = error;
                    return self.supervisor.back_off(now);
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
            self.device.connection.as_deref(),
            clients,
        );
        match spawned {
            Ok((process, child)) => {
                tracing::info!(volume = %self.volume, %epoch, %process, build = program.build.id, "engine started");
                self.supervisor
                    .track(process, epoch, Some((child, &program.build)));
                if let Some(running) = self.supervisor.running.as_mut().filter(|_| secondary.is_some()) {
                    (running.epoch, running.forwards) = (Epoch(0), secondary);
                }
            }
            Err(error) => {
                self.supervisor.last_failure = error.to_string();
                self.change.new_engine_failed(format!("did not start ({error})"));
                tracing::error!(volume = %self.volume, %epoch, %error, "cannot start the engine");
                self.supervisor.back_off(now);
            }
        }
    }

    pub(super) fn drop_link(&mut self, retry_after: Duration) {
        self.requests.cancel_relayed();
        self.supervisor.drop_link(retry_after);
    }

    pub(super) fn link_event(&mut self, event: LinkEvent) {
        let Some(running) = &mut self.supervisor.running else {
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
        let Some(running) = &mut self.supervisor.running else {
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
                    self.supervisor.used_epoch = self.supervisor.used_epoch.max(epoch);
                }
                running.hello_received = true;
                (running.version, running.reported_at) = (version, Some(Instant::now()));
                running.hello_deadline = None;
                if let Some(descriptor) = descriptor {
                    self.device.adopt_connection(descriptor, running.epoch);
                }
                if running.stopping.is_some() {
                    self.send(&ToEngine::Stop);
                }
            }
            FromEngine::Report(report) => {
                running.served |= report.state == State::Serving;
                self.supervisor.final_losses = (running.epoch, report.lost_offsets.clone());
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
                self.supervisor.clean = clean.then_some(epoch);
                self.supervisor.final_milestone = (epoch, milestone);
            }
        }
    }

    /// Refuses an engine that did not answer when the satellite started. It is left like one that never answers.
    fn refuse_engine(&mut self, version: &str) {
        let refusal = TooOld::new(format!("the engine of volume {}", self.volume), version).to_string();
        if refusal != self.supervisor.last_failure {
            tracing::error!("{refusal}");
            self.supervisor.last_failure = refusal;
        }
        self.drop_link(BAD_PEER_RETRY_INTERVAL);
    }

    pub(super) fn send(&mut self, message: &ToEngine) {
        let Some(running) = &self.supervisor.running else {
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
        let (Some(running), Some(volume), Some(engine)) =
            (&self.supervisor.running, &self.latest, &self.engine)
        else {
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
            session: self.supervisor.secondary.map_or(0, |record| record.session),
            features: engine_control::Features::SUPPORTED,
        };
        if running.configured.as_ref() == Some(&config) {
            return;
        }
        self.send(&ToEngine::Configure(Box::new(config.clone())));
        if let Some(running) = &mut self.supervisor.running {
            running.configured = Some(config);
        }
    }

    /// How an engine serves this kind of transport. `None` if its ublk device is missing.
    pub(super) fn engine_transport(&self, kind: TransportKind) -> Option<Transport> {
        Some(match kind {
            TransportKind::Fuse => Transport::Fuse,
            TransportKind::Ublk => Transport::Ublk {
                device: self.device.index(TransportKind::Ublk)?,
                mark: super::super::ublk::mark(&self.context.paths, self.volume),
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
        self.supervisor.used_epoch = epoch;
        if let Err(error) = process::record_epoch(&self.context.paths, self.volume, epoch) {
            tracing::error!(volume = %self.volume, %epoch, %error, "cannot promote the secondary engine to primary");
            return self.stop_engine(now);
        }
        self.device.used_by(epoch);
        self.supervisor.clean = None;
        if let Some(running) = &mut self.supervisor.running {
            tracing::info!(volume = %self.volume, %epoch, "promoting the secondary engine to primary");
            (running.epoch, running.forwards, running.configured) = (epoch, None, None);
        }
    }

    pub(super) fn stop_engine(&mut self, now: Instant) {
        self.end_engine(&ToEngine::Stop, now);
    }

    pub(super) fn end_engine(&mut self, request: &ToEngine, now: Instant) {
        if let Some(running) = &mut self.supervisor.running {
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
            && self.supervisor.state() == Some(State::Failed)
            && self.engine.as_ref().is_some_and(is_alone)
            && self
                .supervisor
                .running
                .as_ref()
                .is_some_and(|running| running.stopping.is_none())
        {
            tracing::warn!(%volume, "replacing the failed device for a new user");
            self.device.set_fenced(true);
            self.stop_engine(Instant::now());
        }
    }

    pub(super) fn process_exit_if_drained(&mut self) {
        let Some((running, status)) = self.supervisor.take_exited() else {
            return;
        };
        let (epoch, status) = (running.epoch, status.as_str());
        let stop_requested = running.stopping.is_some();
        let was_fenced = running
            .report
            .as_ref()
            .is_some_and(|report| report.state == State::Fenced);
        if !stop_requested && !was_fenced {
            self.note_crash(&running.build, status);
        }
        drop(running);
        self.device.mark_disconnected(self.change.is_switching());
        self.drop_link(Duration::ZERO);
        if stop_requested {
            tracing::info!(volume = %self.volume, %epoch, status, "engine stopped");
            self.supervisor.last_failure.clear();
        } else if was_fenced {
            tracing::info!(volume = %self.volume, %epoch, "the engine has exited, because it was fenced");
            "the engine was fenced".clone_into(&mut self.supervisor.last_failure);
            self.supervisor.back_off(Instant::now());
        } else {
            tracing::warn!(volume = %self.volume, %epoch, status, "the engine exited unexpectedly");
            process::append_to_log(
                &self.context.paths,
                self.volume,
                &format!("the engine of epoch {epoch} exited unexpectedly: {status}"),
            );
            self.supervisor.last_failure = format!("the engine exited unexpectedly ({status})");
            self.supervisor.back_off(Instant::now());
        }
    }
}
