//! A TCP relay on loopback. It measures traffic independently of the programs under test, and simulates an outage
//! of the server behind it.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

/// A running relay. Dropping it closes its port.
#[derive(Debug)]
pub struct Relay {
    address: SocketAddr,
    state: Arc<State>,
}

#[derive(Debug, Default)]
struct State {
    bytes: AtomicU64,
    is_cut: AtomicBool,
    is_hung: AtomicBool,
    is_dropped: AtomicBool,
}

impl Relay {
    /// Starts to forward connections to `server`.
    pub fn start(server: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let relay = Self {
            address: listener.local_addr()?,
            state: Arc::default(),
        };
        let state = Arc::clone(&relay.state);
        thread::spawn(move || {
            while let Ok((client, _)) = listener.accept()
                && !state.is_dropped.load(SeqCst)
            {
                let (Ok(server), state) = (TcpStream::connect(server), Arc::clone(&state)) else {
                    continue;
                };
                thread::spawn(move || {
                    thread::scope(|scope| {
                        scope.spawn(|| state.forward(&client, &server));
                        state.forward(&server, &client);
                    });
                });
            }
        });
        Ok(relay)
    }

    /// The address to which clients connect.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the bytes that have passed in both directions since the previous call.
    pub fn take_bytes(&self) -> u64 {
        self.state.bytes.swap(0, SeqCst)
    }

    /// While the relay is cut, it closes every connection that has data to forward.
    pub fn set_cut(&self, is_cut: bool) {
        self.state.is_cut.store(is_cut, SeqCst);
    }

    /// While the relay hangs, it accepts connections but forwards nothing.
    pub fn set_hung(&self, is_hung: bool) {
        self.state.is_hung.store(is_hung, SeqCst);
    }
}

impl State {
    fn forward(&self, mut from: &TcpStream, mut to: &TcpStream) {
        _ = to.set_nodelay(true);
        let mut buffer = vec![0; 256 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && !self.is_cut.load(SeqCst)
        {
            while self.is_hung.load(SeqCst) && !self.is_dropped.load(SeqCst) {
                thread::sleep(Duration::from_millis(20));
            }
            self.bytes.fetch_add(count as u64, SeqCst);
            if to.write_all(buffer.split_at(count).0).is_err() {
                break;
            }
        }
        // This ends the other direction too.
        _ = to.shutdown(Shutdown::Both);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.state.is_dropped.store(true, SeqCst);
        // Wakes the thread that accepts connections.
        _ = TcpStream::connect(self.address);
    }
}
