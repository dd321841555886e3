//! Frontends: the transports through which local clients reach the engine.
//!
//! The event loop knows only [`Frontend`]. A transport implements it in its own module, and adds an arm to
//! [`open`] and a variant to [`Requester`]. Encryption, limits and counters are common to all transports, and are
//! applied after a frontend has delivered a request.

mod fuse;
mod nbd;
mod ublk;

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::io::Errno;
use stor_device::{BufPool, Completion, Reactor};
use stor_replication::engine::Request;
use stor_replication::extents::Extent;
use stor_replication::time::Time;
use stor_satellite_control::engine_control::{Config, NbdConnection, Transport};
use stor_satellite_control::fuse_session;
use stor_satellite_control::inherited_client;
use stor_satellite_network::payload::Data;

use super::EngineError;
use super::request::{Outcome, Requester, Requests};

/// The client connections that pass from one engine to the next.
pub(super) type Connections = Vec<(NbdConnection, OwnedFd)>;

/// What a frontend delivers in one call. The event loop reuses it, so that a request allocates nothing here.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    pub(super) requests: Vec<(Requester, Request<Data>)>,
    /// The clients that have disconnected. Their requests are still executed.
    pub(super) disconnected: Vec<u64>,
    /// The frontend may have stopped reading, and needs a call of [`Frontend::resume`].
    pub(super) paused: bool,
}

/// The parts of the event loop that a frontend uses while it receives.
pub(super) struct Context<'a> {
    pub(super) reactor: &'a mut Reactor,
    pub(super) pool: &'a BufPool,
    pub(super) in_flight: &'a Requests,
    pub(super) arrivals: &'a mut Arrivals,
}

/// A transport's end in the engine. Its reactor tokens have the kind [`super::event_loop::FRONTEND`].
pub(super) trait Frontend {
    /// Handles one of its completions. Stops reading if [`Requests::is_full`].
    fn completed(&mut self, completion: Completion, context: &mut Context<'_>);

    /// Answers a request that this frontend has delivered.
    fn reply(&mut self, requester: Requester, outcome: Outcome, reactor: &mut Reactor);

    /// Cancels the reads in flight, so that further requests wait for the next engine.
    fn pause(&mut self, reactor: &mut Reactor);

    /// Continues reading. Returns whether to call it again after the arrivals have been submitted.
    fn resume(&mut self, context: &mut Context<'_>) -> bool;

    /// Whether all replies have been sent, and no request can be read that the next engine would miss.
    fn is_at_rest(&self) -> bool;

    /// Answers a request for extents.
    fn reply_extents(&mut self, _requester: Requester, _extents: &[Extent]) {}

    /// Delivers requests that were read beyond [`Requests::room`], as far as there is room now. Unlike
    /// [`Self::resume`], it is also called during a handover, which waits for these requests.
    fn deliver_queued(&mut self, _context: &mut Context<'_>) {}

    /// Sends the replies that were queued during a batch of completions.
    fn flush(&mut self, _context: &mut Context<'_>) {}

    /// Announces a larger volume size.
    fn set_size(&mut self, _size: u64, _reactor: &mut Reactor) {}

    /// The time by which [`Self::tick`] must be called.
    fn deadline(&self) -> Option<Time> {
        None
    }

    /// Runs after each wait. An error ends the engine.
    fn tick(&mut self, _reactor: &mut Reactor) -> Result<(), EngineError> {
        Ok(())
    }

    /// Whether the new frontend must stay paused until the engine has started.
    fn starts_paused(&self) -> bool {
        false
    }

    /// Continues the connections of the previous engine.
    fn take_over(&mut self, _connections: Connections, _reactor: &mut Reactor, _pool: &BufPool) {}

    /// Gives up the connections that the next engine continues. The frontend must be at rest.
    fn hand_over(&mut self, _reactor: &mut Reactor) -> Connections {
        Vec::new()
    }
}

/// Opens the configured transport. `mount` is the inherited FUSE connection.
pub(super) fn open(
    config: &Config,
    control: &Path,
    mount: Option<OwnedFd>,
    reactor: &mut Reactor,
    pool: &BufPool,
) -> Result<Box<dyn Frontend>, EngineError> {
    Ok(match &config.transport {
        Transport::Socket { path } | Transport::Nbd { path } => {
            Box::new(nbd::Server::open(path, config, control, reactor)?)
        }
        Transport::Fuse => {
            let mount = mount.ok_or(EngineError::NoFuse)?;
            Box::new(fuse::Fuse::new(mount, config, control, reactor, pool).map_err(EngineError::Wait)?)
        }
        Transport::Ublk { device, mark } => Box::new(ublk::Ublk::open(
            *device,
            *mark,
            config.sector_size,
            control,
            reactor,
        )?),
        Transport::None => Box::new(nbd::Server::for_maintenance(config, control, reactor)?),
    })
}

/// Whether a local client of an earlier engine may still be alive.
pub(super) fn has_inherited_client(transport: &Transport, control: &Path) -> bool {
    match transport {
        Transport::Fuse => fuse_session::load(control).is_some(),
        Transport::Socket { .. } | Transport::Nbd { .. } | Transport::Ublk { .. } => {
            inherited_client::may_be_alive(control)
        }
        Transport::None => false,
    }
}

/// Whether a read ended because a handover cancelled it.
fn is_interrupted(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::CANCELED)
}
