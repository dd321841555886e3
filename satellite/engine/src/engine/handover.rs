//! The engine's side of a handover: a clean shutdown that leaves the device and its clients to the next engine.
//!
//! ```text
//! take no more requests → complete those in flight → set the NBD connections aside → stop as usual
//!                          `→ none completes for DRAIN_TIMEOUT: resume, as if nothing had been requested
//! ```
//!
//! An ordinary stop fails the requests that arrive during it. Here they stay in the kernel or in the clients'
//! sockets. NBD connections are passed on, because the kernel resends the requests of a closed connection only
//! after their timeout.

use stor_replication::engine::{Event, State};
use stor_replication::time::Time;
use stor_satellite_control::engine_control::{DRAIN_TIMEOUT, MAX_DRAIN};

use super::event_loop::{EventLoop, now};
use super::frontend::Connections;

/// The engine's progress in taking its clients over, or in handing them over.
#[derive(Debug, Default)]
pub(super) enum Handover {
    #[default]
    None,
    /// Clients are held until this engine has started. The kernel could not resend their requests if the agent
    /// had to replace it.
    Starting,
    /// Clients are held, and requests in flight complete.
    Draining { since: Time },
    /// The state machine is stopping. The connections go to the agent afterwards.
    Stopping(Connections),
}

impl EventLoop {
    /// Continues the connections of the previous engine.
    pub(super) fn take_over_clients(&mut self, connections: Connections) {
        self.frontend
            .take_over(connections, &mut self.reactor, &self.pool);
        if self.frontend.starts_paused() {
            self.handover = Handover::Starting;
            self.hold_clients(true);
        }
    }

    pub(super) fn begin_handover(&mut self) {
        if matches!(self.handover, Handover::None) {
            tracing::info!("handing over: completing the requests in flight");
            self.handover = Handover::Draining { since: now() };
            self.hold_clients(true);
        }
    }

    /// Advances the handover. Runs before each wait.
    pub(super) fn poll_handover(&mut self) {
        match self.handover {
            // An engine that never serves is killed, and the requests that it has read could be lost.
            Handover::Starting
                if !matches!(self.engine.state(now()), State::Starting | State::Suspended(_)) =>
            {
                self.resume_clients();
            }
            Handover::Draining { .. } if self.is_drained() => self.stop_for_handover(),
            Handover::Draining { since }
                if now()
                    >= self.requests.last_completion().clamp(since, since + MAX_DRAIN) + DRAIN_TIMEOUT =>
            {
                tracing::warn!("abandoning the handover: the requests in flight did not complete in time");
                self.resume_clients();
            }
            Handover::Draining { .. } => self.frontend.pause(&mut self.reactor),
            Handover::None | Handover::Starting | Handover::Stopping(_) => {}
        }
    }

    /// Whether every request that was read from a local client has been answered, and no other can be read.
    fn is_drained(&self) -> bool {
        !self.requests.has_local() && self.frontend.is_at_rest()
    }

    fn stop_for_handover(&mut self) {
        self.handover = Handover::Stopping(self.frontend.hand_over(&mut self.reactor));
        self.forwarding.close();
        self.step(Event::Stop);
    }

    fn resume_clients(&mut self) {
        self.handover = Handover::None;
        self.hold_clients(false);
    }

    fn hold_clients(&mut self, held: bool) {
        self.requests.held = held;
        self.paused = true;
    }
}
