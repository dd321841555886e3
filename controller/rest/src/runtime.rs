//! Threads for the API.

use std::io;

use tokio::runtime::{Builder, EnterGuard, Handle, Runtime};

/// As many carry thousands of clients; more would only cost memory.
const COUNT: usize = 2;
/// For backups, which are read and written.
const BLOCKING: usize = 8;

/// Threads that do what the API's clients want, and nothing else. The others always have time for Raft and the satellites: when all was
/// done by the same ones, a thousand clients that came at once could keep a leader from its heartbeats. Ends its tasks when dropped.
#[derive(Debug)]
pub struct Threads {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl Threads {
    /// Starts the threads.
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .thread_name("api")
            .worker_threads(COUNT)
            .max_blocking_threads(BLOCKING)
            .on_thread_start(stor_cluster::cluster::mark_api_thread)
            .enable_all()
            .build()?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Spawns tasks on them.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Sockets that are made meanwhile are these threads'.
    pub fn enter(&self) -> EnterGuard<'_> {
        self.handle.enter()
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Whoever drops it may be a task, which must not wait.
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use stor_cluster::cluster::is_api_thread;

    use super::*;

    #[tokio::test]
    async fn a_thread_knows_whose_it_is() {
        let threads = Threads::start().unwrap();
        assert!(threads.handle().spawn(async { is_api_thread() }).await.unwrap());
        assert!(!is_api_thread());
    }
}
