//! The engine's end of the control socket, served by a dedicated thread.
//!
//! One agent is connected at a time. A new connection replaces the old one and receives all pending state:
//! the hello, the last report, every proposal without an outcome, and the stop notification.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use stor_device::{Reactor, Waker, fd_passing};
use stor_host::lock;
use stor_host::log_limit::LogLimiter;
use stor_replication::ids::{Epoch, Milestone, VolumeId};
use stor_satellite_control::engine_control::{
    Config, Features, FromEngine, MAX_MESSAGE, NbdConnection, Report, ToEngine,
};
use stor_satellite_network::peer_tls::{IdentityFile, Peers};
use thiserror::Error;

use super::Args;
use super::event_loop::now;

/// Maximum number of agent messages queued for the engine. Further messages stay in the socket.
const MAX_QUEUED_MESSAGES: usize = 64;

/// An error while setting up the control socket.
#[derive(Debug, Error)]
pub enum AgentError {
    /// The socket could not be created.
    #[error("cannot listen on the control socket {path}: {source}")]
    Listen {
        /// The socket path.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The control thread could not be started.
    #[error("cannot start the control thread: {0}")]
    Thread(#[source] io::Error),
}

#[derive(Debug, Default)]
struct State {
    epoch: Option<Epoch>,
    /// The attachment number, if this is a secondary engine.
    forwards: Option<u64>,
    /// The engine's role has changed since its last hello.
    hello_due: bool,
    /// Messages from the agent that the engine has not processed yet.
    inbox: VecDeque<ToEngine>,
    report: Option<Report>,
    /// The report changed since it was sent.
    report_due: bool,
    /// Proposals without an outcome.
    open: BTreeMap<u64, FromEngine>,
    /// IDs of the pending proposals not yet sent on the current connection.
    unsent: Vec<u64>,
    /// The connections to send before the stop notification.
    connections: Vec<(NbdConnection, OwnedFd)>,
    stopped: Option<FromEngine>,
    stopped_sent: bool,
}

/// The data thread's handle to the control thread.
#[derive(Debug)]
pub(super) struct AgentLink {
    state: Arc<Mutex<State>>,
    event: Arc<OwnedFd>,
    peers: Peers,
}

impl AgentLink {
    /// Binds the control socket and starts the control thread.
    pub(super) fn start(args: &Args, fuse: Option<OwnedFd>, waker: Waker) -> Result<Self, AgentError> {
        let listen_error = |source| AgentError::Listen {
            path: args.control.clone(),
            source,
        };
        match fs::remove_file(&args.control) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(listen_error(error)),
            _ => {}
        }
        let listener = UnixListener::bind(&args.control).map_err(listen_error)?;
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
        let event = Arc::new(event.map_err(|error| AgentError::Thread(error.into()))?);
        let state = Arc::new(Mutex::new(State::default()));
        let peers = Peers::default();
        let thread = Thread {
            volume: args.volume,
            peers: peers.clone(),
            identity: IdentityFile::default(),
            log_limiter: LogLimiter::default(),
            listener,
            fuse,
            state: Arc::clone(&state),
            event: Arc::clone(&event),
            waker,
            agent: None,
            received: Vec::new(),
        };
        let builder = std::thread::Builder::new()
            .name("control".to_owned())
            .stack_size(256 << 10);
        builder.spawn(move || thread.run()).map_err(AgentError::Thread)?;
        Ok(Self { state, event, peers })
    }

    /// The node's current TLS credentials for connections to replicas.
    pub(super) fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Waits for the first configuration.
    pub(super) fn wait_for_config(&self, reactor: &mut Reactor, timeout: Duration) -> Option<Config> {
        let until = Instant::now() + timeout;
        let mut none = Vec::new();
        loop {
            match self.take() {
                Some(ToEngine::Configure(config)) => {
                    let mut state = lock(&self.state);
                    state.epoch = Some(config.epoch);
                    state.forwards = config.forwards.then_some(config.attachment);
                    drop(state);
                    return Some(*config);
                }
                Some(ToEngine::Stop) => return None,
                Some(ToEngine::Outcome { .. } | ToEngine::HandOver | ToEngine::ResyncNow) => {}
                None => {
                    let remaining = until.checked_duration_since(Instant::now())?;
                    if let Err(error) = reactor.wait(Some(remaining), &mut none) {
                        tracing::error!(%error, "cannot wait for the configuration");
                        return None;
                    }
                }
            }
        }
    }

    /// Records the promotion to primary at `epoch` and sends a new hello.
    pub(super) fn promoted(&self, epoch: Epoch) {
        let mut state = lock(&self.state);
        (state.epoch, state.forwards, state.hello_due) = (Some(epoch), None, true);
        drop(state);
        self.wake();
    }

    /// Returns the next message from the agent, if any.
    pub(super) fn take(&self) -> Option<ToEngine> {
        lock(&self.state).inbox.pop_front()
    }

    /// Queues a status report for the agent, if it differs from the last one.
    pub(super) fn report(&self, report: Report) {
        let mut state = lock(&self.state);
        if state.report.as_ref() != Some(&report) {
            state.report = Some(report);
            state.report_due = true;
            drop(state);
            self.wake();
        }
    }

    /// Sends a proposal. It is resent on each new connection until [`AgentLink::complete_proposal`] is called
    /// or a later proposal withdraws it.
    pub(super) fn propose(&self, id: u64, message: FromEngine) {
        let mut state = lock(&self.state);
        let withdraws = matches!(&message, FromEngine::Propose { change, .. } if change.withdraws());
        if withdraws {
            let removes = |pending: &FromEngine| matches!(pending, FromEngine::Propose { change, .. } if change.removes());
            state.open.retain(|_, pending| !removes(pending));
        }
        state.open.insert(id, message);
        state.unsent.push(id);
        drop(state);
        self.wake();
    }

    /// Marks proposal `id` as complete because its outcome has arrived.
    pub(super) fn complete_proposal(&self, id: u64) {
        lock(&self.state).open.remove(&id);
    }

    /// Queues NBD connections for the next engine. They close if no agent receives them.
    pub(super) fn pass_on(&self, connections: Vec<(NbdConnection, OwnedFd)>) {
        lock(&self.state).connections = connections;
    }

    /// Queues the stop notification and waits up to two seconds for it to be sent to an agent.
    pub(super) fn stopped(&self, clean: bool, milestone: Milestone) {
        lock(&self.state).stopped = Some(FromEngine::Stopped { clean, milestone });
        self.wake();
        let until = Instant::now() + Duration::from_secs(2);
        while !lock(&self.state).stopped_sent && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    fn wake(&self) {
        // The eventfd counter cannot overflow: the thread resets it each time before it reads the state.
        if let Err(error) = rustix::io::write(&*self.event, &1_u64.to_ne_bytes()) {
            tracing::debug!(%error, "the control thread is already awake");
        }
    }
}

struct Thread {
    volume: VolumeId,
    peers: Peers,
    identity: IdentityFile,
    /// Rate-limits errors about the identity file, which is checked every second.
    log_limiter: LogLimiter,
    listener: UnixListener,
    fuse: Option<OwnedFd>,
    state: Arc<Mutex<State>>,
    event: Arc<OwnedFd>,
    waker: Waker,
    agent: Option<UnixStream>,
    received: Vec<u8>,
}

impl Thread {
    fn run(mut self) {
        loop {
            match self.poll_once() {
                Ok(()) => {}
                Err(error) => {
                    tracing::debug!(%error, "the agent disconnected");
                    self.agent = None;
                    self.received.clear();
                }
            }
        }
    }

    fn poll_once(&mut self) -> io::Result<()> {
        let full = self.state().inbox.len() >= MAX_QUEUED_MESSAGES;
        let mut fds = vec![
            PollFd::new(&self.listener, PollFlags::IN),
            PollFd::from_borrowed_fd(self.event.as_fd(), PollFlags::IN),
        ];
        if let Some(agent) = self.agent.as_ref().filter(|_| !full) {
            fds.push(PollFd::new(agent, PollFlags::IN));
        }
        let timeout = rustix::event::Timespec {
            tv_sec: 1,
            tv_nsec: 0,
        };
        poll(&mut fds, Some(&timeout))?;
        let ready: Vec<bool> = fds.iter().map(|fd| !fd.revents().is_empty()).collect();
        if ready.get(1) == Some(&true) {
            let mut count = [0; 8];
            if let Err(error) = rustix::io::read(&*self.event, &mut count) {
                tracing::debug!(%error, "the wake-up event was already consumed");
            }
        }
        self.reload_credentials(None);
        if ready.first() == Some(&true) {
            self.accept_agent()?;
        } else if ready.get(2) == Some(&true) {
            self.read()?;
        }
        self.send_pending()
    }

    /// Accepts a new agent connection. It replaces the previous one and receives all pending state again.
    fn accept_agent(&mut self) -> io::Result<()> {
        let (agent, _) = self.listener.accept()?;
        // Disconnect an agent that does not read for this long. It will reconnect.
        agent.set_write_timeout(Some(Duration::from_secs(5)))?;
        self.received.clear();
        let (epoch, forwards) = {
            let mut state = self.state();
            state.hello_due = false;
            state.report_due = state.report.is_some();
            state.unsent = state.open.keys().copied().collect();
            (state.epoch, state.forwards)
        };
        let hello = frame(&self.hello(epoch, forwards))?;
        let fds: Vec<_> = self.fuse.iter().map(OwnedFd::as_fd).collect();
        self.agent = None;
        fd_passing::send_all(&agent, &hello, &fds)?;
        self.agent = Some(agent);
        Ok(())
    }

    fn hello(&self, epoch: Option<Epoch>, forwards: Option<u64>) -> FromEngine {
        FromEngine::Hello {
            volume: self.volume,
            epoch,
            forwards,
            features: Features::SUPPORTED,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// Reloads the node's credentials if the identity file has changed. The path comes from `config`, or else
    /// from the last configuration. Runs on this thread so that a failing disk cannot block I/O.
    fn reload_credentials(&mut self, config: Option<&Config>) {
        if let Some(config) = config {
            self.peers.set_plain(config.plain);
        }
        match self
            .identity
            .reload(config.map(|config| &*config.identity), &self.peers)
        {
            Ok(false) => {}
            Ok(true) => tracing::info!("loaded the node's certificate for new connections"),
            Err(error) => {
                if let Some(times) = self.log_limiter.admit(now().0, &error.to_string()) {
                    tracing::error!(
                        %error, times,
                        "cannot load the node's certificate: new connections to replicas need a valid one; \
                         create a join token with `storctl node token` and restart the satellite with it"
                    );
                }
            }
        }
    }

    fn read(&mut self) -> io::Result<()> {
        let Some(agent) = &mut self.agent else {
            return Ok(());
        };
        let mut chunk = [0; 16 << 10];
        let count = agent.read(&mut chunk)?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.received
            .extend_from_slice(chunk.get(..count).unwrap_or_default());
        let mut queued = false;
        while let Some(prefix) = self.received.first_chunk::<4>() {
            let length = usize::try_from(u32::from_le_bytes(*prefix)).unwrap_or(usize::MAX);
            if length > MAX_MESSAGE {
                return Err(io::Error::other(format!(
                    "control message of {length} bytes exceeds the size limit"
                )));
            }
            let Some(text) = self.received.get(4..4 + length) else {
                break;
            };
            let message = ToEngine::from_json(text).map_err(io::Error::other)?;
            if let ToEngine::Configure(config) = &message {
                self.reload_credentials(Some(config));
            }
            self.received.drain(..4 + length);
            self.state().inbox.push_back(message);
            queued = true;
        }
        if queued {
            self.waker.wake();
        }
        Ok(())
    }

    /// Sends all pending messages to the agent.
    fn send_pending(&mut self) -> io::Result<()> {
        let Some(agent) = &self.agent else {
            return Ok(());
        };
        let (connections, due, last) = {
            let mut state = self.state();
            let mut due = Vec::new();
            if std::mem::take(&mut state.hello_due) {
                due.push(self.hello(state.epoch, state.forwards));
            }
            if std::mem::take(&mut state.report_due) {
                due.extend(state.report.clone().map(FromEngine::Report));
            }
            let unsent = std::mem::take(&mut state.unsent);
            due.extend(unsent.iter().filter_map(|id| state.open.get(id).cloned()));
            let last = state.stopped.clone().filter(|_| !state.stopped_sent);
            (std::mem::take(&mut state.connections), due, last)
        };
        for (connection, socket) in connections {
            fd_passing::send_all(agent, &frame(&FromEngine::Client(connection))?, &[socket.as_fd()])?;
        }
        let mut bytes = Vec::new();
        for message in due.iter().chain(&last) {
            bytes.extend(frame(message)?);
        }
        if !bytes.is_empty() {
            fd_passing::send_all(agent, &bytes, &[])?;
        }
        if last.is_some() {
            self.state().stopped_sent = true;
        }
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

fn frame(message: &FromEngine) -> io::Result<Vec<u8>> {
    let text = message.to_json().map_err(io::Error::other)?;
    let length = u32::try_from(text.len()).map_err(io::Error::other)?;
    let mut bytes = length.to_le_bytes().to_vec();
    bytes.extend(text);
    Ok(bytes)
}
