//! Allocation of loopback ports. Ports are chosen once and reused on later starts.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpListener};

use super::process;
use crate::error::{Exit, Failure};

/// The default port of the REST API. Further controllers use the next free ports.
const FIRST_API_PORT: u16 = 3370;
/// Start of the port range for controller peers and replica servers.
const FIRST_INTERNAL_PORT: u16 = 3400;
/// Maximum number of ports to try.
const MAX_PORT_ATTEMPTS: u16 = 1000;

/// Allocates ports that are currently free, each at most once.
#[derive(Debug, Default)]
pub(crate) struct Ports {
    allocated: BTreeSet<u16>,
}

impl Ports {
    /// Creates an allocator that never returns a port in `taken`, even if it is currently free.
    pub(crate) fn without(taken: impl IntoIterator<Item = u16>) -> Self {
        Self {
            allocated: taken.into_iter().collect(),
        }
    }

    /// Allocates a port for a REST API.
    pub(crate) fn api(&mut self) -> Result<u16, Failure> {
        self.next(FIRST_API_PORT)
    }

    /// Allocates a port for a controller's peer listener or a replica server.
    pub(crate) fn internal(&mut self) -> Result<u16, Failure> {
        self.next(FIRST_INTERNAL_PORT)
    }

    fn next(&mut self, first: u16) -> Result<u16, Failure> {
        for port in first..first.saturating_add(MAX_PORT_ATTEMPTS) {
            if !self.allocated.contains(&port) && is_free(port) {
                self.allocated.insert(port);
                return Ok(port);
            }
        }
        Err(Failure::failed(format!(
            "cannot find a free port on 127.0.0.1, starting at {first}"
        ))
        .detail(format!("tried {MAX_PORT_ATTEMPTS} ports")))
    }
}

/// Whether `port` can be bound on loopback.
pub(crate) fn is_free(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

/// Fails if another process has bound `port` since it was chosen.
pub(crate) fn require_free(port: u16, owner: &str) -> Result<(), Failure> {
    if is_free(port) {
        return Ok(());
    }
    Err(
        Failure::new(Exit::Conflict, format!("port {port} on 127.0.0.1 is in use"))
            .detail(format!(
                "{owner} of this cluster needs the port, but {} is listening on it",
                process::listener(port).unwrap_or_else(|| "another process".to_owned())
            ))
            .help(format!(
                "stop that process (`ss -ltnp 'sport = :{port}'` shows it), then retry"
            )),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_is_skipped_and_its_process_is_reported() {
        let held = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = held.local_addr().unwrap().port();
        let mut ports = Ports::default();
        assert_ne!(ports.next(port).unwrap(), port);
        let failure = require_free(port, "controller c1").unwrap_err();
        assert_eq!(failure.exit, Exit::Conflict);
        assert!(failure.title.contains(&port.to_string()), "{failure:?}");
        let me = format!("(process {})", std::process::id());
        assert!(failure.detail.contains(&me), "{failure:?}");
    }

    #[test]
    fn no_port_is_allocated_twice() {
        let mut ports = Ports::without([FIRST_INTERNAL_PORT]);
        let some: Vec<u16> = (0..5).map(|_| ports.internal().unwrap()).collect();
        assert_eq!(some.iter().collect::<BTreeSet<_>>().len(), 5);
        assert!(!some.contains(&FIRST_INTERNAL_PORT));
    }
}
