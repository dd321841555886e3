//! One call at a time for each volume, snapshot or name.
//!
//! Kubernetes mostly keeps to that, but may ask again while an earlier call is still at work. The later one is told to
//! come again (`ABORTED`), which is what the interface has for it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use tonic::Status;

/// What is being worked on.
#[derive(Clone, Debug, Default)]
pub(crate) struct OneAtATime(Arc<Mutex<BTreeSet<String>>>);

/// As long as it lives, nobody else works on the same thing.
#[derive(Debug)]
pub(crate) struct Turn {
    all: OneAtATime,
    what: String,
}

impl OneAtATime {
    /// Begins to work on something.
    pub(crate) fn begin(&self, what: impl Into<String>) -> Result<Turn, Status> {
        let what = what.into();
        let mut busy = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !busy.insert(what.clone()) {
            return Err(Status::aborted(format!(
                "an earlier call about {what} is still at work; ask again"
            )));
        }
        drop(busy);
        Ok(Turn {
            all: self.clone(),
            what,
        })
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut busy = self.all.0.lock().unwrap_or_else(PoisonError::into_inner);
        busy.remove(&self.what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_second_comes_again_when_the_first_is_done() {
        let all = OneAtATime::default();
        let first = all.begin("volume a").unwrap();
        assert_eq!(all.begin("volume a").unwrap_err().code(), tonic::Code::Aborted);
        all.begin("volume b").unwrap();
        drop(first);
        all.begin("volume a").unwrap();
    }
}
