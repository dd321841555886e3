//! Promotion of a secondary engine to primary within the same process.
//!
//! Clients, devices and their pending requests are unaffected. Replies from the previous primary may still be
//! in flight. The promotion waits for them so that those requests are not executed twice.

use std::time::Duration;

use stor_replication::engine::{Engine, Event, Start};
use stor_replication::time::Time;
use stor_satellite_control::engine_control::Config;

use crate::engine::event_loop::{EventLoop, now};
use crate::engine::role::Role;

/// Maximum wait for the connection to the previous primary to close.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A pending promotion: the new configuration and the time at which the promotion was first requested.
#[derive(Debug)]
pub(in crate::engine) struct Promotion {
    config: Config,
    since: Time,
}

impl EventLoop {
    /// Starts the promotion. If it is called repeatedly, the latest configuration is used.
    pub(in crate::engine) fn begin_promotion(&mut self, config: Config) {
        let since = self.promotion.as_ref().map_or_else(now, |known| known.since);
        self.promotion = Some(Promotion { config, since });
        if let Role::Secondary(forwarder) = &mut self.engine {
            forwarder.stop_forwarding();
        }
        self.poll_promotion();
    }

    /// Completes a pending promotion once the old connection has closed or [`DRAIN_TIMEOUT`] has passed.
    //= docs/dev/replication.md#H4
    pub(in crate::engine) fn poll_promotion(&mut self) {
        let Role::Secondary(forwarder) = &self.engine else {
            return;
        };
        let drained =
            |promotion: &mut Promotion| forwarder.is_down() || now().since(promotion.since) >= DRAIN_TIMEOUT;
        let Some(Promotion { config, .. }) = self.promotion.take_if(drained) else {
            return;
        };
        for (_, link) in self.links.drain() {
            self.reactor.close(link.fd);
        }
        let start = Start {
            row: config.row.clone(),
            // The clients hold acknowledgements from the previous primary.
            inherited_client: true,
            local: config.row.local_replicas().next(),
        };
        let engine = Role::Primary(Box::new(Engine::new(now(), start)));
        let previous = std::mem::replace(&mut self.engine, engine);
        tracing::info!(epoch = %config.epoch, "promoted to primary: this engine now serves the volume");
        self.requests.rate_limiter.set(config.limits);
        self.requests.forwards = false;
        self.config = config;
        self.agent.promoted(self.config.epoch);
        self.step(Event::Timeouts(self.config.timeouts));
        self.step(Event::Tick);
        self.step(Event::Snapshot(self.config.snapshot));
        self.step(Event::Scrub(self.config.scrub));
        if let Role::Secondary(forwarder) = previous {
            for (io, request) in forwarder.into_requests() {
                self.step(Event::Submit { io, request });
            }
        }
        if self.forwarding.is_closed() {
            // A stop request arrived during the promotion.
            self.step(Event::Stop);
        }
        self.update_secondaries();
        self.report_due = true;
    }
}
