//! The engine's event loop. It turns I/O completions into state machine events, and state machine commands
//! into I/O operations.

use std::path::PathBuf;
use std::time::Duration;

use stor_device::{BufPool, Completion, Reactor, clock};
use stor_host::log_limit::LogLimiter;
use stor_replication::body::Body;
use stor_replication::engine::{Command, Engine, Event, IoError, LinkId, Request, Start, State};
use stor_replication::ids::{IoId, ReplicaId};
use stor_replication::time::Time;
use stor_replication::wire::Kind;
use stor_satellite_control::engine_control::{Config, FromEngine, ToEngine};
use stor_satellite_control::inherited_client;
use stor_satellite_network::channel::Messages;
use stor_satellite_network::fast_map::FastMap;
use stor_satellite_network::payload::Data;

use super::control_socket::AgentLink;
use super::encryption::ClientCipher;
use super::forward::primary::ForwardingServer;
use super::forward::promotion::Promotion;
use super::forward::secondary::Forwarder;
use super::frontend::{self, Arrivals, Frontend};
use super::handover::Handover;
use super::replica_links::Link;
use super::request::Requests;
use super::role::Role;
use super::{Args, EngineError};

/// Interval between counter reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How often the engine looks for the answer while a replica's host name has never resolved.
const LOOKUP_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) const KIND_MASK: u64 = 0xff << 56;
pub(super) const CONNECT: u64 = 1 << 56;
pub(super) const LINK_RECV: u64 = 2 << 56;
pub(super) const LINK_SEND: u64 = 3 << 56;
pub(super) const FRONTEND: u64 = 4 << 56;
pub(super) const RELAY_CONNECT: u64 = 5 << 56;
pub(super) const RELAY_RECV: u64 = 6 << 56;
pub(super) const RELAY_SEND: u64 = 7 << 56;

/// The I/O driver around the engine's state machine. It owns the reactor, the clients and the replica
/// connections.
pub(super) struct EventLoop {
    pub(super) reactor: Reactor,
    pub(super) pool: BufPool,
    pub(super) agent: AgentLink,
    pub(super) config: Config,
    pub(super) engine: Role,
    /// Set if the volume is encrypted. Like the transport, it never changes, not even by a promotion.
    pub(super) cipher: Option<ClientCipher>,
    /// A pending promotion to primary.
    pub(super) promotion: Option<Promotion>,
    pub(super) handover: Handover,
    /// Serves the I/O that secondary attachments forward to this engine.
    pub(super) forwarding: ForwardingServer,
    /// Relay connections with data to send.
    pub(super) relays_to_flush: Vec<u64>,
    pub(super) commands: Vec<Command<Data>>,
    /// Empty between uses. They keep their capacity, so that a request allocates nothing here.
    pub(super) messages: Messages,
    pub(super) parts: Vec<(IoId, Request<Data>)>,
    pub(super) links: FastMap<u64, Link>,
    /// Why the last connection to each replica failed.
    pub(super) link_errors: FastMap<ReplicaId, String>,
    /// The attempts to connect that wait for the first lookup of a host name.
    pub(super) unresolved: Vec<(ReplicaId, LinkId)>,
    /// Replica connections with data to send.
    pub(super) links_to_flush: Vec<u64>,
    pub(super) frontend: Box<dyn Frontend>,
    pub(super) arrivals: Arrivals,
    /// The volume size that the frontend has announced.
    pub(super) size: u64,
    pub(super) requests: Requests,
    /// Path of the control socket. The engine's state files are in the same directory.
    pub(super) control: PathBuf,
    /// Some clients may be paused until [`Requests::is_full`] becomes false.
    pub(super) paused: bool,
    pub(super) report_at: Time,
    pub(super) report_due: bool,
    /// The last seen description of the replicas that reject the attach token.
    pub(super) token_rejections: String,
    /// Rate-limits log messages about failed requests and lost connections.
    pub(super) log_limiter: LogLimiter,
}

impl EventLoop {
    /// Opens the client transport and creates the state machine.
    pub(super) fn new(
        mut reactor: Reactor,
        agent: AgentLink,
        config: Config,
        args: Args,
    ) -> Result<Self, EngineError> {
        let pool = BufPool::for_event_loop();
        let cipher = config.encryption.as_ref();
        let cipher = cipher
            .map(|encryption| ClientCipher::new(encryption, config.sector_size, &pool))
            .transpose()?;
        let row = config.row.clone();
        let inherited_client_alive = !config.secondaries.is_empty()
            || frontend::has_inherited_client(&config.transport, &args.control);
        let frontend = frontend::open(&config, &args.control, args.fuse, &mut reactor, &pool)?;
        let size = row.size;
        let engine = if config.forwards {
            Role::Secondary(Box::new(Forwarder::new(now(), row, config.session)))
        } else {
            let local = row.local_replicas().next();
            let start = Start {
                row,
                inherited_client: inherited_client_alive,
                local,
            };
            Role::Primary(Box::new(Engine::new(now(), start)))
        };
        let mut requests = Requests::default();
        requests.rate_limiter.set(config.limits);
        requests.forwards = config.forwards;
        Ok(Self {
            reactor,
            pool,
            agent,
            config,
            engine,
            cipher,
            promotion: None,
            handover: Handover::None,
            forwarding: ForwardingServer::default(),
            relays_to_flush: Vec::new(),
            commands: Vec::new(),
            messages: Messages::new(),
            parts: Vec::new(),
            links: FastMap::default(),
            link_errors: FastMap::default(),
            unresolved: Vec::new(),
            links_to_flush: Vec::new(),
            frontend,
            arrivals: Arrivals::default(),
            size,
            requests,
            control: args.control,
            paused: false,
            report_at: Time::default(),
            report_due: true,
            token_rejections: String::new(),
            log_limiter: LogLimiter::default(),
        })
    }

    /// Runs until the engine stops or is fenced.
    pub(super) fn serve(mut self) -> Result<(), EngineError> {
        let mut completions = Vec::new();
        self.step(Event::Timeouts(self.config.timeouts));
        self.step(Event::Tick);
        self.step(Event::Snapshot(self.config.snapshot));
        self.step(Event::Scrub(self.config.scrub));
        self.update_secondaries();
        loop {
            self.poll_handover();
            self.finish_batch();
            match self.engine.state(now()) {
                State::Stopped { clean } => {
                    self.wait_for_confirmations();
                    self.flush_before_exit();
                    match std::mem::take(&mut self.handover) {
                        Handover::Stopping(connections) => self.agent.pass_on(connections),
                        _ => inherited_client::forget(&self.control),
                    }
                    self.agent.report(self.report(now()));
                    self.agent.stopped(clean, self.engine.min_milestone());
                    tracing::info!(clean, "engine stopped");
                    return Ok(());
                }
                State::Fenced => {
                    tracing::info!(
                        "engine fenced, exiting: a newer engine serves the volume, or the attachment was \
                         revoked"
                    );
                    self.flush_before_exit();
                    std::thread::sleep(Duration::from_millis(100));
                    return Ok(());
                }
                State::Starting
                | State::Serving
                | State::Suspended(_)
                | State::Failed(_)
                | State::Stopping => {}
            }
            let next = self.engine.deadline().min(self.report_at + REPORT_INTERVAL);
            let next = self.frontend.deadline().map_or(next, |at| at.min(next));
            let resume_at = self.requests.throttled_until().filter(|_| self.paused);
            let next = resume_at.map_or(next, |at| at.min(next));
            let next = if self.unresolved.is_empty() {
                next
            } else {
                next.min(now() + LOOKUP_POLL_INTERVAL)
            };
            self.reactor.set_max_poll(self.config.max_poll);
            self.reactor.set_queue_depth(self.requests.depth());
            self.reactor
                .wait(Some(next.since(now())), &mut completions)
                .map_err(EngineError::Wait)?;
            for completion in completions.drain(..) {
                self.complete(completion);
            }
            while let Some(message) = self.agent.take() {
                self.on_agent_message(message);
            }
            self.connect_resolved();
            self.maintain_relays();
            self.poll_promotion();
            if now() >= self.engine.deadline() {
                self.step(Event::Tick);
            }
            self.frontend.tick(&mut self.reactor)?;
        }
    }

    /// Runs after each batch of completions: resumes paused clients, sends queued data, and reports to the
    /// agent.
    pub(super) fn finish_batch(&mut self) {
        if self.paused && !self.requests.is_full() {
            self.paused = false;
            while self.with_frontend(|frontend, context| frontend.resume(context)) {}
        }
        self.with_frontend(|frontend, context| frontend.deliver_queued(context));
        while let Some((io, request)) = self.requests.zeroing.next() {
            self.step(Event::Submit { io, request });
        }
        self.with_frontend(|frontend, context| frontend.flush(context));
        while !self.links_to_flush.is_empty() {
            let id = self.links_to_flush.remove(0);
            let channel = self.links.get_mut(&id).and_then(|link| link.channel.as_mut());
            if let Some(Err(error)) = channel.map(|channel| channel.flush(&mut self.reactor, &self.pool)) {
                self.link_lost(id, &error.to_string());
            }
        }
        self.flush_relays();
        self.publish_size();
        let now = now();
        self.pool.trim(now.0);
        if self.report_due || now.since(self.report_at) >= REPORT_INTERVAL {
            self.report_due = false;
            self.report_at = now;
            self.agent.report(self.report(now));
        }
    }

    /// Publishes a larger volume size to the clients and the agent.
    //= docs/dev/replication.md#G3
    fn publish_size(&mut self) {
        let size = self.engine.row().size;
        if size <= self.size {
            return;
        }
        self.size = size;
        self.frontend.set_size(size, &mut self.reactor);
        self.report_due = true;
    }

    pub(super) fn complete(&mut self, completion: Completion) {
        let id = completion.token & !KIND_MASK;
        match completion.token & KIND_MASK {
            CONNECT => self.connected(id, completion),
            LINK_RECV => self.link_received(id, completion),
            LINK_SEND => {
                let channel = self.links.get_mut(&id).and_then(|link| link.channel.as_mut());
                let (reactor, pool) = (&mut self.reactor, &self.pool);
                if let Some(Err(error)) = channel.map(|channel| channel.sent(completion, reactor, pool)) {
                    self.link_lost(id, &error.to_string());
                }
            }
            FRONTEND => self.with_frontend(|frontend, context| frontend.completed(completion, context)),
            RELAY_CONNECT => self.relay_connected(id, &completion),
            RELAY_RECV => self.relay_received(id, completion),
            RELAY_SEND => self.relay_sent(id, completion),
            _ => {}
        }
    }

    pub(super) fn step(&mut self, event: Event<Data>) {
        self.step_at(now(), event);
    }

    /// Like [`Self::step`], for a caller that has just read the clock.
    pub(super) fn step_at(&mut self, now: Time, event: Event<Data>) {
        let mut commands = std::mem::take(&mut self.commands);
        self.engine.step(now, event, &mut commands);
        for command in commands.drain(..) {
            self.execute(now, command);
        }
        self.commands = commands;
    }

    fn execute(&mut self, now: Time, command: Command<Data>) {
        match command {
            Command::Send {
                link, header, body, ..
            } => {
                if let Some(channel) = self.links.get_mut(&link.0).and_then(|link| link.channel.as_mut()) {
                    //= docs/dev/replication.md#R14
                    let body = match header.kind {
                        Kind::Open | Kind::Secondary => {
                            Body::Bytes(self.config.attach_token.bytes().to_vec())
                        }
                        _ => body,
                    };
                    channel.push(&header, body);
                    if !self.links_to_flush.contains(&link.0) {
                        self.links_to_flush.push(link.0);
                    }
                }
            }
            Command::Complete { io, result } => {
                if matches!(result, Err(IoError::Media))
                    && let Some(times) = self.log_limiter.admit(now.0, "read failed on all replicas")
                {
                    tracing::error!(times, "request failed: no replica can read the requested range");
                }
                if let Some((requester, outcome)) = self.requests.complete(now, io, result) {
                    self.reply(requester, outcome);
                }
            }
            Command::CompleteExtents { io, extents } => {
                if let Some((requester, _)) = self.requests.complete(now, io, Ok(None)) {
                    self.reply_extents(requester, &extents);
                }
            }
            Command::Connect { replica, link } => self.connect(replica, link),
            Command::Disconnect { link, .. } => self.disconnect(link),
            Command::Propose { proposal, change } => {
                tracing::info!(proposal, ?change, "proposing a change to the catalogue");
                self.agent
                    .propose(proposal, FromEngine::Propose { id: proposal, change });
            }
            Command::StateChanged => {
                tracing::info!(state = ?self.engine.state(now), "engine state changed");
                self.report_due = true;
                let rejections = self.engine.token_rejections();
                if rejections != self.token_rejections && !rejections.is_empty() {
                    tracing::warn!(reason = rejections, "replicas rejected the attach token");
                }
                self.token_rejections = rejections;
            }
        }
    }

    fn on_agent_message(&mut self, message: ToEngine) {
        match message {
            ToEngine::Configure(config) if self.config.forwards && !config.forwards => {
                self.begin_promotion(*config);
            }
            ToEngine::Configure(config) if config.epoch != self.config.epoch => {
                tracing::warn!(epoch = %config.epoch, "ignoring a configuration for a different epoch");
            }
            ToEngine::Configure(config) => {
                let row = config.row.clone();
                self.requests.rate_limiter.set(config.limits);
                self.config = *config;
                self.step(Event::Row(row));
                self.step(Event::Timeouts(self.config.timeouts));
                self.step(Event::Snapshot(self.config.snapshot));
                self.step(Event::Scrub(self.config.scrub));
                self.update_secondaries();
                self.report_due = true;
            }
            ToEngine::Outcome { id, row, rejection } => {
                self.agent.complete_proposal(id);
                tracing::info!(proposal = id, view = %row.view, ?rejection, "received the outcome of a proposal");
                self.step(Event::Outcome {
                    proposal: id,
                    row,
                    rejection,
                });
            }
            ToEngine::Stop => {
                self.forwarding.close();
                self.step(Event::Stop);
            }
            ToEngine::ResyncNow => self.step(Event::ResyncNow),
            ToEngine::HandOver => self.begin_handover(),
        }
    }
}

pub(super) fn now() -> Time {
    Time(clock::boottime())
}
