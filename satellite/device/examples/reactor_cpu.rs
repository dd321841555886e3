//! Benchmark of the reactor's CPU time per operation, on loopback and on disk.
//!
//! `cargo run --release -p stor-device --example reactor_cpu -- [io_uring|epoll|blocking] [DEPTH] [BYTES]
//! [ROUNDS]`
//!
//! One thread sends requests of BYTES bytes, with DEPTH requests in flight. Another thread sends a 64-byte
//! response to each. The benchmark prints each thread's CPU time per round trip in microseconds, including
//! system time. Unlike wall-clock time, this is stable on a noisy machine. It then measures direct 4 KiB
//! writes to a file in /var/tmp in the same way.
#![allow(clippy::print_stdout, reason = "the benchmark prints its results")]
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "benchmark code may panic"
)]

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use stor_device::file::{OpenData, open_data};
use stor_device::{BackendChoice, BufPool, Completion, Fd, Outcome, Reactor, Segment, Shared, Sync};

const RESPONSE_SIZE: usize = 64;
const RECV: u64 = 1;
const SEND: u64 = 2;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let number = |at: usize, default: usize| args.get(at).map_or(default, |text| text.parse().unwrap());
    let choice = match args.first().map(String::as_str) {
        Some("epoll") => Some(BackendChoice::Epoll),
        Some("blocking") => None,
        _ => Some(BackendChoice::IoUring),
    };
    let (depth, bytes, rounds) = (number(1, 1), number(2, 4160), number(3, 200_000));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    let server = std::thread::spawn(move || match choice {
        Some(choice) => run_server(choice, listener, bytes, rounds),
        None => run_blocking_server(&listener, bytes, rounds),
    });
    let client = match choice {
        Some(choice) => run_client(choice, addr, depth, bytes, rounds),
        None => run_blocking_client(addr, bytes, rounds),
    };
    println!(
        "client {client:.2} us, server {:.2} us per round trip",
        server.join().unwrap()
    );
    if let Some(choice) = choice {
        println!(
            "disk {:.2} us per 4 KiB write",
            write_file(choice, depth, rounds.min(20_000))
        );
    }
}

fn cpu() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap()
}

fn cpu_per_round(since: Duration, rounds: usize) -> f64 {
    cpu().saturating_sub(since).as_secs_f64() * 1e6 / f64::from(u32::try_from(rounds).unwrap())
}

/// One end of the connection. It sends messages of one size and receives messages of another.
struct Side {
    reactor: Reactor,
    fd: Fd,
    pool: BufPool,
    payload: Shared,
    receive: usize,
    out: Vec<Completion>,
}

impl Side {
    fn new(mut reactor: Reactor, fd: Fd, send: usize, receive: usize) -> Self {
        let pool = BufPool::new();
        let buf = pool.take(64 << 10);
        reactor.recv(fd, buf, 0, RECV);
        let payload = pool.take(send - RESPONSE_SIZE.min(send)).into();
        Self {
            reactor,
            fd,
            pool,
            payload,
            receive,
            out: Vec::new(),
        }
    }

    fn send(&mut self, messages: usize) {
        let mut pieces = self.reactor.segment_vec();
        for _ in 0..messages {
            pieces.push(Segment::copy(&[1; RESPONSE_SIZE]));
            if !self.payload.is_empty() {
                pieces.push(Segment::whole(self.payload.clone()));
            }
        }
        self.reactor.send(self.fd, pieces, SEND);
    }

    /// Exchanges messages until `rounds` have been received. Returns the CPU time per round in microseconds.
    fn run(&mut self, mut to_send: usize, rounds: usize) -> f64 {
        let start = cpu();
        let (mut received, mut partial, mut sent, mut sending) = (0, 0, 0, false);
        while received < rounds || sent < rounds || sending {
            let batch = to_send.min(16).min(rounds - sent);
            if batch > 0 && !sending {
                self.send(batch);
                to_send -= batch;
                sent += batch;
                sending = true;
            }
            // After the last receive, only this side's own sends remain.
            let limit = if received < rounds {
                None
            } else {
                Some(Duration::from_millis(1))
            };
            self.reactor.wait(limit, &mut self.out).unwrap();
            let mut out = std::mem::take(&mut self.out);
            for completion in out.drain(..) {
                let Ok(Outcome::Count(count)) = completion.result else {
                    panic!("{completion:?}")
                };
                if completion.token == SEND {
                    sending = false;
                    continue;
                }
                assert!(count > 0, "the peer closed the connection");
                partial += count;
                received += partial / self.receive;
                to_send += partial / self.receive;
                partial %= self.receive;
                if received < rounds {
                    self.reactor.recv(self.fd, completion.buf.unwrap(), 0, RECV);
                }
            }
            self.out = out;
        }
        cpu_per_round(start, rounds)
    }
}

fn run_client(choice: BackendChoice, addr: SocketAddr, depth: usize, bytes: usize, rounds: usize) -> f64 {
    let mut reactor = Reactor::new(choice).unwrap();
    reactor.connect(addr, 9);
    let Outcome::Connected(fd) = first_outcome(&mut reactor) else {
        panic!()
    };
    Side::new(reactor, fd, bytes, RESPONSE_SIZE).run(depth, rounds)
}

fn run_server(choice: BackendChoice, listener: TcpListener, bytes: usize, rounds: usize) -> f64 {
    let mut reactor = Reactor::new(choice).unwrap();
    let listener = reactor.register(listener.into()).unwrap();
    reactor.accept(listener, 9);
    let Outcome::Accepted(fd) = first_outcome(&mut reactor) else {
        panic!()
    };
    let mut side = Side::new(reactor, fd, RESPONSE_SIZE, bytes);
    let used = side.run(0, rounds);
    assert!(side.pool.cached_bytes() <= 1 << 20);
    used
}

fn first_outcome(reactor: &mut Reactor) -> Outcome {
    let mut out = Vec::new();
    while out.is_empty() {
        reactor.wait(None, &mut out).unwrap();
    }
    out.pop().unwrap().result.unwrap()
}

fn run_blocking_client(addr: SocketAddr, bytes: usize, rounds: usize) -> f64 {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_nodelay(true).unwrap();
    let (request, mut reply) = (vec![1; bytes], [0; RESPONSE_SIZE]);
    let start = cpu();
    for _ in 0..rounds {
        stream.write_all(&request).unwrap();
        stream.read_exact(&mut reply).unwrap();
    }
    cpu_per_round(start, rounds)
}

fn run_blocking_server(listener: &TcpListener, bytes: usize, rounds: usize) -> f64 {
    let mut stream = listener.accept().unwrap().0;
    stream.set_nodelay(true).unwrap();
    let mut request = vec![0; bytes];
    let start = cpu();
    for _ in 0..rounds {
        stream.read_exact(&mut request).unwrap();
        stream.write_all(&[1; RESPONSE_SIZE]).unwrap();
    }
    cpu_per_round(start, rounds)
}

fn write_file(choice: BackendChoice, depth: usize, rounds: usize) -> f64 {
    let path = format!("/var/tmp/stor-reactor-cpu-{}", std::process::id());
    let size = 64 << 20;
    let file = open_data(path.as_ref(), OpenData::Create { size }).unwrap();
    fs::remove_file(&path).unwrap();
    rustix::fs::fallocate(&file.fd, rustix::fs::FallocateFlags::empty(), 0, size).unwrap();
    let mut reactor = Reactor::new(choice).unwrap();
    let fd = reactor.register(file.fd).unwrap();
    let data = Shared::from(BufPool::new().take(4096));
    let mut out = Vec::new();
    let (mut started, mut completed) = (0, 0);
    // Write every block once before measuring, because the first write also converts the preallocated extent.
    for block in 0..size >> 12 {
        reactor.write_at(fd, data.clone(), 0..4096, block << 12, Sync::No, 0);
    }
    while reactor.in_flight() > 0 {
        reactor.wait(None, &mut out).unwrap();
    }
    out.clear();
    let process = || -> Duration { clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap() };
    let start = process();
    while completed < rounds {
        while started - completed < depth && started < rounds {
            let block = (started as u64 * 7919) % (size >> 12);
            reactor.write_at(fd, data.clone(), 0..4096, block << 12, Sync::No, 0);
            started += 1;
        }
        reactor.wait(None, &mut out).unwrap();
        for completion in out.drain(..) {
            completion.result.unwrap();
            completed += 1;
        }
    }
    process().saturating_sub(start).as_secs_f64() * 1e6 / f64::from(u32::try_from(rounds).unwrap())
}
