//! Counters of responses by status class, for the metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use axum::http::StatusCode;

/// Numbers of API responses, by HTTP status class.
#[derive(Debug, Default)]
pub(crate) struct ResponseCounts {
    success: AtomicU64,
    client_error: AtomicU64,
    server_error: AtomicU64,
}

impl ResponseCounts {
    pub(crate) fn count(&self, status: StatusCode) {
        let class = if status.is_server_error() {
            &self.server_error
        } else if status.is_client_error() {
            &self.client_error
        } else {
            &self.success
        };
        class.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn counts(&self) -> [(&'static str, u64); 3] {
        let load = |class: &AtomicU64| class.load(Ordering::Relaxed);
        [
            ("2xx", load(&self.success)),
            ("4xx", load(&self.client_error)),
            ("5xx", load(&self.server_error)),
        ]
    }
}
