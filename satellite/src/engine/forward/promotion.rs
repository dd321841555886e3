//! A guest's node gets the volume's right: its process becomes the volume's engine.
//!
//! Clients, devices and what they have asked for stay where they are. What the engine before had answered may still be on its way
//! here; that is waited for, so that it is not done again.

use std::time::Duration;

use stor_replication::engine::{Engine, Event, Start};
use stor_replication::time::Time;

use crate::engine::event_loop::{Shell, now};
use crate::engine::role::Core;
use crate::engine_control::Config;

/// Longest wait for the end of the connection to the engine before.
const LAST_ANSWERS: Duration = Duration::from_secs(2);

/// What it is to be, and since when.
#[derive(Debug)]
pub(in crate::engine) struct Promotion {
    config: Config,
    since: Time,
}

impl Shell {
    /// It is told to serve. Again and again, maybe: the last word counts.
    pub(in crate::engine) fn begin_promotion(&mut self, config: Config) {
        let since = self.promotion.as_ref().map_or_else(now, |known| known.since);
        self.promotion = Some(Promotion { config, since });
        if let Core::Forwarder(forwarder) = &mut self.engine {
            forwarder.leave();
        }
        self.tend_promotion();
    }

    /// Begins to serve as soon as it can.
    //= docs/replication.md#H4
    pub(in crate::engine) fn tend_promotion(&mut self) {
        let Core::Forwarder(forwarder) = &self.engine else {
            return;
        };
        let over =
            |promotion: &mut Promotion| forwarder.is_down() || now().since(promotion.since) >= LAST_ANSWERS;
        let Some(Promotion { config, .. }) = self.promotion.take_if(over) else {
            return;
        };
        for (_, link) in self.links.drain() {
            self.reactor.close(link.fd);
        }
        let start = Start {
            row: config.row.clone(),
            // They were answered by the engine before.
            guest_alive: true,
            local: crate::engine::event_loop::local(&config.row),
        };
        let engine = Core::Engine(Box::new(Engine::new(now(), start)));
        let before = std::mem::replace(&mut self.engine, engine);
        tracing::info!(epoch = %config.epoch, "this node has the volume's right: its engine serves from now on");
        self.requests.pace.set(config.limits);
        self.config = config;
        self.agent.promoted(self.config.epoch);
        self.step(Event::Tick);
        self.step(Event::Snapshot(self.config.snapshot));
        self.step(Event::Scrub(self.config.scrub));
        if let Core::Forwarder(forwarder) = before {
            for (io, request) in forwarder.into_requests() {
                self.step(Event::Submit { io, request });
            }
        }
        if self.host.is_closed() {
            // It was told meanwhile.
            self.step(Event::Stop);
        }
        self.take_guests();
        self.report_due = true;
    }
}
