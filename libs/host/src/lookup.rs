//! Host name lookups that outlast an outage of the DNS.
//!
//! Each attempt to connect asks again, on another thread, and meanwhile uses the last good answer. So a lookup that fails
//! or hangs stops nothing that has worked before, and the next attempt follows a changed address.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::lock;

/// Beyond this many names, those that were not needed for [`FORGET_AFTER`] are dropped.
const MAX_NAMES: usize = 1024;
const FORGET_AFTER: Duration = Duration::from_mins(1);

static SYSTEM: Names = Names::new(
    |address| Ok(address.to_socket_addrs()?.collect()),
    Duration::from_secs(1),
);

/// Returns the addresses of `host:port` without waiting. The error is [`io::ErrorKind::WouldBlock`] while a name that has
/// never resolved is being looked up.
pub fn known(address: &str) -> io::Result<Vec<SocketAddr>> {
    SYSTEM.addresses(address, false)
}

/// Like [`known`], but waits for the lookup of a name that has never resolved.
pub fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    SYSTEM.addresses(address, true)
}

#[derive(Debug, Default)]
struct Name {
    answer: Vec<SocketAddr>,
    error: String,
    /// The end of the last lookup; `None` while one is running.
    ended: Option<Instant>,
}

#[derive(Debug)]
struct Names {
    all: Mutex<BTreeMap<String, Name>>,
    changed: Condvar,
    look_up: fn(&str) -> io::Result<Vec<SocketAddr>>,
    /// The shortest time between two lookups of a name.
    interval: Duration,
}

impl Names {
    const fn new(look_up: fn(&str) -> io::Result<Vec<SocketAddr>>, interval: Duration) -> Self {
        Self {
            all: Mutex::new(BTreeMap::new()),
            changed: Condvar::new(),
            look_up,
            interval,
        }
    }

    fn addresses(&'static self, address: &str, waits: bool) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        let mut all = lock(&self.all);
        let is_older = |name: &Name, age| name.ended.is_some_and(|at| at.elapsed() >= age);
        if all.get(address).is_none_or(|name| is_older(name, self.interval)) {
            if all.len() >= MAX_NAMES {
                all.retain(|_, name| !is_older(name, FORGET_AFTER));
            }
            let asked = address.to_owned();
            thread::Builder::new()
                .name("lookup".to_owned())
                .spawn(move || self.refresh(asked))?;
            all.entry(address.to_owned()).or_default().ended = None;
        }
        loop {
            match all.get(address) {
                Some(name) if !name.answer.is_empty() => return Ok(name.answer.clone()),
                Some(name) if name.ended.is_some() => return Err(io::Error::other(name.error.clone())),
                Some(_) if waits => all = self.changed.wait(all).unwrap_or_else(PoisonError::into_inner),
                _ => {
                    return Err(io::Error::new(
                        io::ErrorKind::WouldBlock,
                        format!("the lookup of {address} has not ended"),
                    ));
                }
            }
        }
    }

    fn refresh(&self, address: String) {
        let found = (self.look_up)(&address);
        let error = match &found {
            Ok(_) => format!("{address} resolves to no address"),
            Err(error) => format!("cannot resolve {address}: {error}"),
        };
        let mut all = lock(&self.all);
        let name = all.entry(address).or_default();
        (name.error, name.ended) = (error, Some(Instant::now()));
        if let Some(answer) = found.ok().filter(|answer| !answer.is_empty()) {
            name.answer = answer;
        }
        self.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answer of the DNS. It hangs while this is locked.
    static DNS: Mutex<Option<SocketAddr>> = Mutex::new(None);
    static NAMES: Names = Names::new(
        |_| {
            lock(&DNS)
                .map(|one| vec![one])
                .ok_or(io::Error::other("no answer"))
        },
        Duration::ZERO,
    );

    /// Changes the answer, and returns what an attempt gets after the next lookup.
    fn after(answer: Option<SocketAddr>) -> io::Result<Vec<SocketAddr>> {
        let is_running = |all: &mut BTreeMap<String, Name>| all.values().any(|name| name.ended.is_none());
        drop(NAMES.changed.wait_while(lock(&NAMES.all), is_running));
        *lock(&DNS) = answer;
        drop(NAMES.addresses("s1:1", false));
        drop(NAMES.changed.wait_while(lock(&NAMES.all), is_running));
        NAMES.addresses("s1:1", true)
    }

    #[test]
    fn last_good_answer_outlasts_a_dns_that_fails_or_hangs() {
        let [first, second] = ["192.0.2.1:1", "192.0.2.2:1"].map(|text| text.parse().unwrap());
        assert_eq!(
            after(None).unwrap_err().to_string(),
            "cannot resolve s1:1: no answer"
        );
        assert_eq!(after(Some(first)).unwrap(), [first]);
        assert_eq!(after(None).unwrap(), [first]);
        assert_eq!(after(Some(second)).unwrap(), [second]);
        let _hanging = lock(&DNS);
        assert_eq!(NAMES.addresses("s1:1", true).unwrap(), [second]);
        assert_eq!(
            NAMES.addresses("s2:1", false).unwrap_err().kind(),
            io::ErrorKind::WouldBlock
        );
        assert_eq!(NAMES.addresses("192.0.2.1:1", false).unwrap(), [first]);
    }
}
