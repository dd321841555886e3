//! Test helpers: a reactor wrapper that collects completions, and a runner for both backends.
#![allow(dead_code, unreachable_pub)]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]

use std::net::{SocketAddr, TcpListener};
use std::time::{Duration, Instant};

use stor_device::{BackendChoice, BufPool, Completion, Fd, Outcome, Reactor};

/// Runs a test on both backends. If io_uring is not allowed, reports that part as skipped and runs only on
/// epoll.
pub fn on_both_backends(test: impl Fn(&mut Driver)) {
    match Reactor::new(BackendChoice::IoUring) {
        Ok(reactor) => test(&mut Driver::new(reactor, "io_uring")),
        Err(error) => stor_test_support::skipped("reactor on io_uring", error),
    }
    test(&mut Driver::new(
        Reactor::new(BackendChoice::Epoll).unwrap(),
        "epoll",
    ));
}

pub struct Driver {
    pub reactor: Reactor,
    pub pool: BufPool,
    completions: Vec<Completion>,
}

impl Driver {
    fn new(reactor: Reactor, backend: &str) -> Self {
        assert_eq!(reactor.backend(), backend);
        Self {
            reactor,
            pool: BufPool::new(),
            completions: Vec::new(),
        }
    }

    /// Waits for the completion with this token. Panics after 30 seconds.
    pub fn wait_for(&mut self, token: u64) -> Completion {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            if let Some(at) = self
                .completions
                .iter()
                .position(|completion| completion.token == token)
            {
                return self.completions.remove(at);
            }
            assert!(
                Instant::now() < deadline,
                "timed out waiting for completion {token} on {}",
                self.reactor.backend()
            );
            self.reactor
                .wait(Some(Duration::from_secs(1)), &mut self.completions)
                .unwrap();
        }
    }

    /// Waits once, for at most `timeout`, and returns all completions. Used to check that an operation does
    /// not complete.
    pub fn poll_completions(&mut self, timeout: Duration) -> Vec<Completion> {
        self.reactor.wait(Some(timeout), &mut self.completions).unwrap();
        std::mem::take(&mut self.completions)
    }

    pub fn count(&mut self, token: u64) -> usize {
        let completion = self.wait_for(token);
        match completion.result {
            Ok(Outcome::Count(count)) => count,
            other => panic!("operation {token}: {other:?}"),
        }
    }

    pub fn done(&mut self, token: u64) {
        assert_eq!(self.wait_for(token).result.unwrap(), Outcome::Done);
    }

    pub fn errno(&mut self, token: u64) -> i32 {
        let result = self.wait_for(token).result;
        result
            .expect_err("the operation must fail")
            .raw_os_error()
            .unwrap()
    }

    /// Returns both ends of a TCP connection, registered with the reactor: (connected, accepted).
    pub fn connection(&mut self) -> (Fd, Fd) {
        let (listener, addr) = self.listener();
        self.reactor.accept(listener, 9001);
        self.reactor.connect(addr, 9002);
        let Ok(Outcome::Accepted(accepted)) = self.wait_for(9001).result else {
            panic!("accept failed")
        };
        let Ok(Outcome::Connected(connected)) = self.wait_for(9002).result else {
            panic!("connect failed")
        };
        self.reactor.close(listener);
        (connected, accepted)
    }

    pub fn listener(&mut self) -> (Fd, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        (self.reactor.register(listener.into()).unwrap(), addr)
    }

    /// Receives exactly `len` bytes.
    pub fn receive(&mut self, fd: Fd, len: usize) -> Vec<u8> {
        let mut all = Vec::new();
        while all.len() < len {
            let buf = self.pool.take((len - all.len()).min(100_000));
            self.reactor.recv(fd, buf, 0, 9003);
            let completion = self.wait_for(9003);
            let Ok(Outcome::Count(count)) = completion.result else {
                panic!("{completion:?}")
            };
            assert!(count > 0, "the stream ended after {} of {len} bytes", all.len());
            all.extend_from_slice(&completion.buf.unwrap()[..count]);
        }
        all
    }
}

/// Returns deterministic pseudo-random bytes.
pub fn pattern(len: usize, seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    (0..len)
        .map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state >> 32).to_le_bytes()[0]
        })
        .collect()
}
