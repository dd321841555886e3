//! The options of the connections that a reactor opens or accepts.

use std::io;
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, sockopt};

/// Send buffer of a unix socket. The default holds less than two replies of 128 KiB, and each refill costs a
/// wake-up on both sides. TCP sizes its buffers itself.
const UNIX_SEND_BUFFER: usize = 1 << 20;

/// Sets the options for low latency and large transfers.
pub(super) fn tune(socket: &OwnedFd) -> io::Result<()> {
    if sockopt::socket_domain(socket)? == AddressFamily::UNIX {
        // Only a privileged process can exceed `net.core.wmem_max`.
        return Ok(
            sockopt::set_socket_send_buffer_size_force(socket, UNIX_SEND_BUFFER)
                .or_else(|_| sockopt::set_socket_send_buffer_size(socket, UNIX_SEND_BUFFER))?,
        );
    }
    sockopt::set_tcp_nodelay(socket, true)?;
    avoid_bbr(socket);
    Ok(())
}

/// Replaces BBR, if it is the system's default congestion control. It is made for long paths: it paces each
/// large send with timers, and regularly cuts the window to four packets to measure the round trip. Any other
/// default, such as DCTCP, stays.
fn avoid_bbr(socket: &OwnedFd) {
    if sockopt::tcp_congestion(socket).is_ok_and(|name| name.starts_with("bbr"))
        // Reno is built into every kernel and needs no privilege.
        && let Err(error) =
            sockopt::set_tcp_congestion(socket, "cubic").or_else(|_| sockopt::set_tcp_congestion(socket, "reno"))
    {
        tracing::debug!(%error, "cannot change the congestion control of a connection");
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn only_bbr_is_replaced() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = OwnedFd::from(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        sockopt::set_tcp_congestion(&socket, "reno").unwrap();
        tune(&socket).unwrap();
        assert_eq!(sockopt::tcp_congestion(&socket).unwrap(), "reno");
        assert!(sockopt::tcp_nodelay(&socket).unwrap());
        if let Err(error) = sockopt::set_tcp_congestion(&socket, "bbr") {
            return stor_test_support::skipped("bbr", format_args!("the kernel has no BBR: {error}"));
        }
        tune(&socket).unwrap();
        assert_ne!(sockopt::tcp_congestion(&socket).unwrap(), "bbr");
    }

    #[test]
    fn unix_socket_gets_a_larger_send_buffer() {
        let socket = OwnedFd::from(UnixStream::pair().unwrap().0);
        let default = sockopt::socket_send_buffer_size(&socket).unwrap();
        tune(&socket).unwrap();
        assert!(sockopt::socket_send_buffer_size(&socket).unwrap() > default);
    }
}
