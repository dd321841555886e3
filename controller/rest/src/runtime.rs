//! Dedicated tokio runtime for the API.

use std::io;

use tokio::runtime::{Builder, EnterGuard, Handle, Runtime};

/// Two workers serve thousands of clients; more would only cost memory.
const WORKER_THREADS: usize = 2;
/// Limit on blocking threads, which read and write backup files.
const MAX_BLOCKING_THREADS: usize = 8;

/// A runtime that runs only API requests, so that the main runtime always has time for Raft and the
/// satellites. On a shared runtime, a thousand simultaneous clients could delay the leader's heartbeats.
/// Dropping it cancels its tasks.
#[derive(Debug)]
pub struct ApiRuntime {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl ApiRuntime {
    /// Starts the runtime.
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .thread_name("api")
            .worker_threads(WORKER_THREADS)
            .max_blocking_threads(MAX_BLOCKING_THREADS)
            .on_thread_start(stor_cluster::cluster::mark_api_thread)
            .enable_all()
            .build()?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Returns the handle for spawning tasks on this runtime.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Enters the runtime. Sockets that are created while the guard exists are registered with it.
    pub fn enter(&self) -> EnterGuard<'_> {
        self.handle.enter()
    }
}

impl Drop for ApiRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // The runtime may be dropped inside an async task, which must not block.
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use stor_cluster::cluster::is_api_thread;

    use super::*;

    #[tokio::test]
    async fn only_api_runtime_threads_are_marked_as_api_threads() {
        let runtime = ApiRuntime::start().unwrap();
        assert!(runtime.handle().spawn(async { is_api_thread() }).await.unwrap());
        assert!(!is_api_thread());
    }
}
