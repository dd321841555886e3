//! The path of a request from a frontend or a secondary to the state machine, and of its reply back.

use stor_replication::engine::{Event, IoError, Request};
use stor_replication::extents::Extent;
use stor_replication::time::Time;
use stor_satellite_network::payload::Data;

use super::event_loop::{EventLoop, now};
use super::frontend::{Context, Frontend};
use super::request::{Outcome, Requester};

impl EventLoop {
    /// Calls the frontend, and submits the requests that it delivers.
    pub(super) fn with_frontend<T>(
        &mut self,
        call: impl FnOnce(&mut dyn Frontend, &mut Context<'_>) -> T,
    ) -> T {
        let mut context = Context {
            reactor: &mut self.reactor,
            pool: &self.pool,
            in_flight: &self.requests,
            arrivals: &mut self.arrivals,
        };
        let result = call(self.frontend.as_mut(), &mut context);
        self.submit_arrivals();
        result
    }

    fn submit_arrivals(&mut self) {
        self.paused |= std::mem::take(&mut self.arrivals.paused);
        if !self.arrivals.requests.is_empty() {
            // One time for the whole batch: the engine sends reads with the same time to the same replica.
            let received_at = now();
            let mut requests = std::mem::take(&mut self.arrivals.requests);
            for (requester, request) in requests.drain(..) {
                self.submit_at(received_at, requester, request);
            }
            self.arrivals.requests = requests;
        }
        // This comes last, so that it covers the requests that a client sent just before it disconnected.
        for client in self.arrivals.disconnected.drain(..) {
            self.requests.forget_client(client);
        }
    }

    pub(super) fn submit(&mut self, requester: Requester, request: Request<Data>) {
        self.submit_at(now(), requester, request);
    }

    /// Like [`Self::submit`], for a request that had arrived by `now`.
    fn submit_at(&mut self, now: Time, requester: Requester, mut request: Request<Data>) {
        if let Some(cipher) = &self.cipher {
            match cipher.encrypt(requester, request) {
                Ok(encrypted) => request = encrypted,
                Err(error) => return self.reply(requester, Err(error)),
            }
        }
        if let Request::Write { fua, .. } | Request::Zero { fua, .. } = &mut request {
            *fua |= self.config.writes_through;
        }
        // Once for all replicas, and only for the ciphertext.
        if let Request::Write { range, data, fua } = request {
            let data = data.checked();
            request = Request::Write { range, data, fua };
        }
        let mut parts = std::mem::take(&mut self.parts);
        self.requests.add(now, requester, request, &mut parts);
        for (io, request) in parts.drain(..) {
            self.step_at(now, Event::Submit { io, request });
        }
        self.parts = parts;
    }

    pub(super) fn reply(&mut self, requester: Requester, mut outcome: Outcome) {
        if let Some(cipher) = &self.cipher {
            outcome = cipher.decrypt(requester, outcome);
        }
        if let Requester::Secondary {
            attachment,
            session,
            header,
            ..
        } = requester
        {
            return self.reply_to_secondary((attachment, session), &header, outcome);
        }
        // A target would pass the error to its initiator, which must instead retry at the next gateway. The
        // request stays in the kernel, as after a crash.
        if matches!(outcome, Err(IoError::Fenced)) && self.config.exported {
            return;
        }
        self.frontend.reply(requester, outcome, &mut self.reactor);
    }

    /// Replies to an extents request. Only NBD clients send these, locally or through a secondary.
    pub(super) fn reply_extents(&mut self, requester: Requester, extents: &[Extent]) {
        if let Requester::Secondary {
            attachment,
            session,
            header,
            ..
        } = requester
        {
            return self.reply_extents_to_secondary((attachment, session), &header, extents);
        }
        self.frontend.reply_extents(requester, extents);
    }
}
