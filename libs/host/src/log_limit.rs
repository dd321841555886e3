//! Rate limiting for repeated log messages.
//!
//! An error that occurs a thousand times per second fills the log and hides everything else. Each message is
//! logged when it first occurs and then at most once a minute, with the number of occurrences in between.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Minimum time between two log lines with the same key.
const LOG_INTERVAL: Duration = Duration::from_mins(1);

/// Keys that a [`LogLimiter`] tracks. It is small because every replica and engine has its own limiter.
const MAX_KEYS: usize = 16;

/// Keys that a [`SharedLogLimiter`] tracks. One such limiter serves all nodes of a cluster.
const MAX_SHARED_KEYS: usize = 256;

/// A log limiter with a single owner. It takes no lock and reads no clock.
///
/// When it is full, it evicts the key that was logged longest ago. That key counts as new if it recurs.
#[derive(Debug)]
pub struct LogLimiter {
    keys: BTreeMap<String, Occurrences>,
    max_keys: usize,
}

#[derive(Debug)]
struct Occurrences {
    logged_at: Duration,
    since_logged: u64,
}

impl Default for LogLimiter {
    fn default() -> Self {
        Self::new(MAX_KEYS)
    }
}

impl LogLimiter {
    fn new(max_keys: usize) -> Self {
        Self {
            keys: BTreeMap::new(),
            max_keys,
        }
    }

    /// Records one occurrence of `key` at `now`, a reading of any monotonic clock.
    ///
    /// Returns `Some` if the caller should log it, with the number of occurrences since it was last logged,
    /// including this one.
    pub fn admit(&mut self, now: Duration, key: &str) -> Option<u64> {
        if let Some(entry) = self.keys.get_mut(key) {
            entry.since_logged += 1;
            if now.saturating_sub(entry.logged_at) < LOG_INTERVAL {
                return None;
            }
            entry.logged_at = now;
            return Some(std::mem::take(&mut entry.since_logged));
        }
        if self.keys.len() >= self.max_keys {
            let oldest = self.keys.iter().min_by_key(|(_, entry)| entry.logged_at);
            if let Some(oldest) = oldest.map(|(key, _)| key.clone()) {
                self.keys.remove(&oldest);
            }
        }
        let first = Occurrences {
            logged_at: now,
            since_logged: 0,
        };
        self.keys.insert(key.to_owned(), first);
        Some(1)
    }
}

/// A [`LogLimiter`] that several tasks or threads share. It reads the clock itself.
#[derive(Debug)]
pub struct SharedLogLimiter {
    created: Instant,
    limiter: Mutex<LogLimiter>,
}

impl Default for SharedLogLimiter {
    fn default() -> Self {
        Self {
            created: Instant::now(),
            limiter: Mutex::new(LogLimiter::new(MAX_SHARED_KEYS)),
        }
    }
}

impl SharedLogLimiter {
    /// Like [`LogLimiter::admit`], at the current time.
    pub fn admit(&self, key: &str) -> Option<u64> {
        let mut limiter = self.limiter.lock().unwrap_or_else(PoisonError::into_inner);
        limiter.admit(self.created.elapsed(), key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn key_is_logged_once_then_with_its_count() {
        let mut limiter = LogLimiter::default();
        assert_eq!(limiter.admit(at(0), "full"), Some(1));
        for _ in 0..999 {
            assert_eq!(limiter.admit(at(1), "full"), None);
        }
        assert_eq!(limiter.admit(at(1), "broken"), Some(1), "keys are independent");
        assert_eq!(limiter.admit(at(60), "full"), Some(1000));
        assert_eq!(limiter.admit(at(61), "full"), None);
    }

    #[test]
    fn oldest_key_is_evicted() {
        let mut limiter = LogLimiter::default();
        for key in 0..50 {
            assert_eq!(limiter.admit(at(key), &key.to_string()), Some(1));
        }
        assert_eq!(limiter.keys.len(), MAX_KEYS);
        assert_eq!(limiter.admit(at(50), "49"), None);
        assert_eq!(limiter.admit(at(50), "0"), Some(1));
    }

    #[test]
    fn shared_limiter_suppresses_repeats_and_is_bounded() {
        let shared = SharedLogLimiter::default();
        assert_eq!(shared.admit("there is no node s9"), Some(1));
        assert_eq!(shared.admit("there is no node s9"), None);
        for key in 0..1000 {
            assert_eq!(shared.admit(&key.to_string()), Some(1));
        }
        assert_eq!(shared.limiter.lock().unwrap().keys.len(), MAX_SHARED_KEYS);
    }
}
