//! Waiting for completions: by polling while they follow each other closely, and otherwise asleep.

use std::io;
use std::time::{Duration, Instant};

use super::{Backend, Completion, Reactor};

impl Reactor {
    /// Lets [`Reactor::wait`] poll for up to `max` before it sleeps. The default is zero.
    pub fn set_max_poll(&mut self, max: Duration) {
        self.polling.max = max;
    }

    /// States how many requests are in flight. [`Reactor::wait`] polls only for a few.
    pub fn set_queue_depth(&mut self, depth: usize) {
        self.polling.depth = depth;
    }

    /// Submits all queued operations and waits for at least one completion, a wake-up or the timeout (`None`
    /// waits indefinitely). Appends all available completions to `out`. May return early without any.
    pub fn wait(&mut self, timeout: Option<Duration>, out: &mut Vec<Completion>) -> io::Result<()> {
        if self.polling.is_off() {
            return self.collect(timeout, out).map(drop);
        }
        // What completes at once, as most sends do, says nothing about the time between events.
        if self.collect(Some(Duration::ZERO), out)? {
            return Ok(());
        }
        let start = Instant::now();
        let window = self.polling.window(start).min(timeout.unwrap_or(Duration::MAX));
        let (mut now, mut found) = (start, false);
        while !found && now - start < window {
            // The event may depend on a task that waits for this CPU.
            std::thread::yield_now();
            let before = std::mem::replace(&mut now, Instant::now());
            self.polling.polled(before, now);
            found = self.collect(Some(Duration::ZERO), out)?;
        }
        if !found {
            self.collect(timeout.map(|timeout| timeout.saturating_sub(now - start)), out)?;
        }
        self.polling.waited(start.elapsed());
        Ok(())
    }

    /// Returns whether there was a completion or a wake-up within the timeout.
    fn collect(&mut self, timeout: Option<Duration>, out: &mut Vec<Completion>) -> io::Result<bool> {
        let before = out.len();
        out.append(&mut self.core.early);
        match &mut self.backend {
            Backend::Uring(ring) => ring.wait(&mut self.core, timeout, before, out),
            Backend::Epoll(epoll) => epoll.wait(&mut self.core, timeout, before, out),
        }
    }
}
