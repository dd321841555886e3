//! Counters of responses by status class, for the metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use axum::http::StatusCode;

/// How many answers there were, by class of their status.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    good: AtomicU64,
    refused: AtomicU64,
    failed: AtomicU64,
}

impl Answers {
    pub(crate) fn count(&self, status: StatusCode) {
        let class = if status.is_server_error() {
            &self.failed
        } else if status.is_client_error() {
            &self.refused
        } else {
            &self.good
        };
        class.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn counts(&self) -> [(&'static str, u64); 3] {
        let load = |class: &AtomicU64| class.load(Ordering::Relaxed);
        [
            ("2xx", load(&self.good)),
            ("4xx", load(&self.refused)),
            ("5xx", load(&self.failed)),
        ]
    }
}
