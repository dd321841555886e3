//! Selection of the next controller to connect to.
//!
//! The controllers from the command line and those reported in the last session are tried in round-robin
//! order, but a leader hint takes priority. The list from the last session is stored on disk, because the
//! cluster may no longer use any address from the command line.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, fs};

use stor_satellite_control::state_file;
use tokio::sync::watch;
use uuid::Uuid;

/// Backoff during the first round of failed attempts. A controller that has just started responds within this
/// time.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);

/// Maximum backoff. It bounds how late a node reconnects after the controllers are available again, and so
/// the stall of a write that waits for a replica's removal during a leader election. A value of two seconds
/// lengthened such a stall by more than three seconds. At this rate, a thousand nodes cause two thousand
/// refused connections per second, spread over the controllers.
const MAX_BACKOFF: Duration = Duration::from_millis(500);

/// Maximum number of leader hints followed without a backoff. It is enough for a concurrent leader change,
/// but prevents a busy loop between two controllers that name each other.
const MAX_CONSECUTIVE_HINTS: u32 = 3;

/// Maximum number of controller addresses to remember.
const MAX_ADDRESSES: usize = 16;

/// The way to a controller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Route {
    /// The controller's address.
    pub address: String,
    /// The follower that relays the connection, if the node cannot make it itself.
    pub relay: Option<String>,
}

impl Route {
    /// The route without a relay.
    pub fn direct(address: String) -> Self {
        Self { address, relay: None }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.relay {
            Some(relay) => write!(f, "{} through {relay}", self.address),
            None => f.write_str(&self.address),
        }
    }
}

/// The next connection attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Attempt {
    /// The controller to connect to.
    pub route: Route,
    /// The time to wait before connecting.
    pub delay: Duration,
}

/// Chooses the controller and the backoff for each connection attempt.
#[derive(Debug)]
pub struct Dialer {
    configured: Vec<String>,
    file: PathBuf,
    discovered: Vec<String>,
    /// All addresses, starting with the next one to try.
    rotation: watch::Sender<VecDeque<String>>,
    hint: Option<Route>,
    consecutive_hints: u32,
    failures: u32,
}

impl Dialer {
    /// `configured` holds the addresses from the command line. `file` stores the addresses reported in the
    /// last session.
    pub fn new(configured: Vec<String>, file: PathBuf) -> Self {
        let discovered = load(&file);
        let dialer = Self {
            configured,
            file,
            discovered,
            rotation: watch::Sender::default(),
            hint: None,
            consecutive_hints: 0,
            failures: 0,
        };
        dialer.rebuild_rotation();
        dialer
    }

    fn rebuild_rotation(&self) {
        let mut rotation = VecDeque::new();
        for address in self.discovered.iter().chain(&self.configured) {
            if !rotation.contains(address) {
                rotation.push_back(address.clone());
            }
        }
        self.rotation.send_replace(rotation);
    }

    /// Subscribes to the addresses of all known controllers.
    pub fn addresses(&self) -> watch::Receiver<VecDeque<String>> {
        self.rotation.subscribe()
    }

    /// Returns the next connection attempt.
    pub fn choose(&mut self) -> Attempt {
        if let Some(route) = self.hint.take()
            && self.consecutive_hints < MAX_CONSECUTIVE_HINTS
        {
            self.consecutive_hints += 1;
            return Attempt {
                route,
                delay: Duration::ZERO,
            };
        }
        self.consecutive_hints = 0;
        let delay = self.backoff();
        self.rotation
            .send_modify(|rotation| rotation.rotate_left(rotation.len().min(1)));
        let address = self.rotation.borrow().back().cloned().unwrap_or_default();
        Attempt {
            route: Route::direct(address),
            delay,
        }
    }

    fn backoff(&self) -> Duration {
        let rounds = self.failures / u32::try_from(self.rotation.borrow().len().max(1)).unwrap_or(u32::MAX);
        if self.failures == 0 {
            return Duration::ZERO;
        }
        let delay = INITIAL_BACKOFF
            .saturating_mul(1 << rounds.min(5))
            .min(MAX_BACKOFF);
        // Apply jitter (50 to 100 % of the backoff), so that nodes that lost their controller together do not
        // all reconnect at once.
        let share = u32::try_from(Uuid::new_v4().as_u128() % 512).unwrap_or(0) + 512;
        delay * share / 1024
    }

    /// Records a failed attempt: the connection failed, or the controller is not the leader and knows no
    /// leader.
    pub fn failed(&mut self) {
        self.failures = self.failures.saturating_add(1);
    }

    /// Records a route on which the leader is expected.
    pub fn set_leader_hint(&mut self, route: Route) {
        self.failed();
        self.hint = Some(route);
    }

    /// Records the start of a session and the controller list that it reported. If the list has changed,
    /// returns it to be written by a thread that may block on the disk.
    pub fn session_started(&mut self, mut controllers: Vec<String>) -> Option<PendingWrite> {
        self.failures = 0;
        self.consecutive_hints = 0;
        controllers.truncate(MAX_ADDRESSES);
        controllers.retain(|address| !address.is_empty());
        if controllers.is_empty() || controllers == self.discovered {
            return None;
        }
        self.discovered = controllers;
        self.rebuild_rotation();
        Some(PendingWrite {
            file: self.file.clone(),
            controllers: self.discovered.clone(),
        })
    }
}

/// A controller list that must be written to disk.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub struct PendingWrite {
    file: PathBuf,
    controllers: Vec<String>,
}

impl PendingWrite {
    /// Writes the list. Blocks on the disk.
    pub fn write(self) {
        let saved = serde_json::to_vec(&self.controllers)
            .map_err(anyhow::Error::from)
            .and_then(|text| Ok(state_file::replace(&self.file, &text)?));
        if let Err(error) = saved {
            tracing::warn!(%error, "cannot store the controller addresses");
        }
    }
}

/// Loads the stored controller list. Errors are only logged, because the addresses from the command line
/// remain available.
pub(super) fn load(file: &std::path::Path) -> Vec<String> {
    let text = match fs::read(file) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Vec::new(),
        Err(error) => {
            tracing::warn!(path = %file.display(), %error, "cannot read the stored controller addresses");
            return Vec::new();
        }
    };
    serde_json::from_slice(&text).unwrap_or_else(|error| {
        tracing::warn!(path = %file.display(), %error, "the file with the stored controller addresses is corrupt");
        Vec::new()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dialer(addresses: &[&str]) -> Dialer {
        let given = addresses.iter().map(|&address| address.to_owned()).collect();
        Dialer::new(given, PathBuf::from("/nonexistent/controllers.json"))
    }

    #[test]
    fn controllers_take_turns_after_a_few_hints() {
        let mut dialer = dialer(&["a", "b"]);
        let mut dialled = Vec::new();
        for _ in 0..9 {
            dialled.push(dialer.choose().route.address);
            dialer.set_leader_hint(Route::direct("c".to_owned()));
        }
        assert_eq!(dialled, ["a", "c", "c", "c", "b", "c", "c", "c", "a"]);
    }
}
