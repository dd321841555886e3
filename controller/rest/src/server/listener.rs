//! API listeners: TLS and plain HTTP on one TCP port, distinguished by the first byte, and a unix socket in
//! the controller's directory for its owner.
//!
//! Limits apply to the number of connections (in total and per address), to the time for the handshake and
//! the request header, and to the time for which a client may stop reading a response.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use socket2::{SockRef, TcpKeepalive};
use stor_api::LOCAL_SOCKET;
use stor_pki::{ApiCertificate, Trust};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::Layer as _;

use crate::auth::authenticate::Peer;
use crate::limits::per_client::PerClientLimit;
use crate::limits::slow_client::SlowClientGuard;

/// Maximum number of concurrent connections. The controller also needs file descriptors for other work.
const MAX_CONNECTIONS: u32 = 4096;
/// Maximum number of additional connections on the local socket.
const MAX_LOCAL_CONNECTIONS: usize = 256;
/// Time limit for the first byte, and again for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for receiving a request header. Also the idle timeout of a connection.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of a connection's buffers for the request header and for output.
const BUFFER_SIZE: usize = 32 << 10;
/// Maximum unsent bytes that the kernel buffers for a connection (`TCP_NOTSENT_LOWAT`).
///
/// Without this limit, the kernel buffers 3 MB for each client that reads nothing. A client that reads 30 KB
/// per second would also be treated as stalled, because the socket would not become writable within the
/// period of [`crate::limits::slow_client`].
const MAX_UNSENT_BYTES: u32 = 32 << 10;
/// A client that accepts no response data for this long is dead or malicious, and is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle time after which TCP keepalive probes start.
const KEEPALIVE_TIME: Duration = Duration::from_secs(15);
/// Delay after a failed `accept`, for example because of too many open files.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// First byte of a TLS connection: a handshake record (RFC 8446, 5.1).
const TLS_HANDSHAKE_BYTE: u8 = 0x16;

/// How the connection of a request is protected. Every request has it as an extension.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionSecurity {
    /// Whether the connection uses TLS.
    pub is_encrypted: bool,
    /// Whether the API accepts a token on it: it is encrypted or local, or plaintext is allowed.
    pub accepts_tokens: bool,
}

/// The API's HTTP server, which accepts connections on the TCP port and the local socket.
#[derive(Debug)]
pub struct ApiListener {
    /// The router to serve.
    pub app: Router,
    /// The TLS credentials that are presented to clients.
    pub trust: Trust,
    /// The administrator's certificate, for clients that do not pin the cluster's CA.
    pub certificate: Option<Arc<ApiCertificate>>,
    /// Whether to accept plain HTTP from other machines.
    pub allow_plaintext: bool,
    /// Stops the server when cancelled.
    pub stop: CancellationToken,
}

impl ApiListener {
    /// Serves until `stop` is cancelled, then waits for the requests in progress.
    pub async fn serve(self, listener: TcpListener, local: Option<Socket>) {
        let server = Arc::new(self);
        let tracker = TaskTracker::new();
        tokio::join!(
            serve_remote(Arc::clone(&server), listener, tracker.clone()),
            serve_local(Arc::clone(&server), local, tracker.clone()),
        );
        tracker.close();
        tracker.wait().await;
    }

    async fn serve_tcp(&self, stream: TcpStream, address: IpAddr) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let socket = SockRef::from(&stream);
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_TIME))?;
        socket.set_tcp_user_timeout(Some(SEND_TIMEOUT))?;
        socket.set_tcp_notsent_lowat(MAX_UNSENT_BYTES)?;
        let peer = Peer::Remote(address);
        let mut first = [0];
        if timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await?? == 0 {
            return Ok(());
        }
        if first == [TLS_HANDSHAKE_BYTE] {
            let handshake = self.trust.accept_client(stream, self.certificate.as_deref());
            let stream = timeout(HANDSHAKE_TIMEOUT, handshake).await??;
            self.serve_http(SlowClientGuard::new(stream), peer, true).await;
        } else {
            let allowed = self.allow_plaintext || is_same_host(address, stream.local_addr()?.ip());
            let peer = if allowed { peer } else { Peer::Plain(address) };
            self.serve_http(SlowClientGuard::new(stream), peer, false).await;
        }
        Ok(())
    }

    async fn serve_http<S>(&self, stream: S, peer: Peer, is_encrypted: bool)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut http = auto::Builder::new(TokioExecutor::new()).http1_only();
        http.http1()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_READ_TIMEOUT)
            .max_buf_size(BUFFER_SIZE);
        let security = ConnectionSecurity {
            is_encrypted,
            accepts_tokens: !matches!(peer, Peer::Plain(_)),
        };
        let service =
            TowerToHyperService::new((Extension(peer), Extension(security)).layer(self.app.clone()));
        let mut connection = std::pin::pin!(http.serve_connection(TokioIo::new(stream), service));
        let result = tokio::select! {
            result = connection.as_mut() => result,
            () = self.stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = result {
            tracing::debug!(?peer, %error, "API connection closed with an error");
        }
    }
}

/// Returns true if a connection comes from this machine: the source is a loopback address or equals the
/// destination.
fn is_same_host(from: IpAddr, to: IpAddr) -> bool {
    from.is_loopback() || from == to.to_canonical()
}

async fn serve_remote(server: Arc<ApiListener>, listener: TcpListener, tracker: TaskTracker) {
    // Counts the connections of each source address.
    let per_address = PerClientLimit::default();
    let max_connections = usize::try_from(connection_limit()).unwrap_or(usize::MAX);
    while let Some(accepted) = server.stop.run_until_cancelled(listener.accept()).await {
        let (stream, address) = match accepted {
            Ok((stream, address)) => (stream, address.ip().to_canonical()),
            Err(error) => {
                tracing::warn!(%error, "cannot accept an API connection");
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            }
        };
        // Close the connection immediately, so that the client tries another controller.
        if tracker.len() >= max_connections {
            tracing::debug!(%address, "API connection rejected: the connection limit is reached");
            continue;
        }
        let Some(permit) = per_address.try_acquire(address, max_connections / 2) else {
            tracing::debug!(%address, "API connection rejected: the per-address connection limit is reached");
            continue;
        };
        let server = Arc::clone(&server);
        tracker.spawn(async move {
            if let Err(error) = server.serve_tcp(stream, address).await {
                tracing::debug!(%address, %error, "API connection failed during setup");
            }
            drop(permit);
        });
    }
}

/// Raises the open-file limit, because the usual 1024 is soon exhausted, and returns the connection limit. At
/// least half of the file descriptors are left for other uses.
fn connection_limit() -> u64 {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot raise the open-file limit");
    }
    let files = getrlimit(Resource::Nofile).current;
    files.map_or(MAX_CONNECTIONS.into(), |files| {
        u64::from(MAX_CONNECTIONS).min(files / 2)
    })
}

/// Binds the API port with a backlog as large as the connection limit. With the usual backlog of 1,024, a
/// stall of a few seconds makes the kernel reset connections that their clients consider established.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(MAX_CONNECTIONS)
}

async fn serve_local(server: Arc<ApiListener>, socket: Option<Socket>, tracker: TaskTracker) {
    let Some(socket) = socket else { return };
    let permits = Arc::new(tokio::sync::Semaphore::new(MAX_LOCAL_CONNECTIONS));
    loop {
        let Some(Ok(permit)) = server
            .stop
            .run_until_cancelled(Arc::clone(&permits).acquire_owned())
            .await
        else {
            return;
        };
        match server.stop.run_until_cancelled(socket.listener.accept()).await {
            None => return,
            Some(Ok((stream, _))) if is_owner(&stream) => {
                let server = Arc::clone(&server);
                tracker.spawn(async move {
                    server.serve_http(stream, Peer::Local, false).await;
                    drop(permit);
                });
            }
            Some(Ok(_)) => tracing::warn!(
                "local socket connection rejected: the client is neither root nor the controller's user"
            ),
            Some(Err(error)) => {
                tracing::warn!(%error, "cannot accept a connection on the controller's local socket");
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
            }
        }
    }
}

/// Returns true if the peer is root or the user that runs this controller. Both can read all of its files
/// anyway.
fn is_owner(stream: &UnixStream) -> bool {
    let own_uid = rustix::process::geteuid().as_raw();
    stream
        .peer_cred()
        .is_ok_and(|credentials| credentials.uid() == 0 || credentials.uid() == own_uid)
}

/// The unix socket in a controller's directory. The socket file is removed on drop.
#[derive(Debug)]
pub struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(%error, "cannot remove the controller's local socket");
        }
    }
}

/// Creates the local socket. The caller must hold the directory's lock.
pub fn listen_local(dir: &Path) -> io::Result<Socket> {
    let path = dir.join(LOCAL_SOCKET);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    // A socket path has at most 107 bytes. The directory's path may be longer, so bind through its file
    // descriptor.
    let directory = std::fs::File::open(dir)?;
    let short_path = format!("/proc/self/fd/{}/{LOCAL_SOCKET}", directory.as_raw_fd());
    let listener = UnixListener::bind(short_path)?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
    Ok(Socket { listener, path })
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use stor_pki::{CertificateAuthority, Credentials, Identity};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn one_address_is_limited_to_half_of_the_connections() {
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let to = listener.local_addr().unwrap();
        let connect = async |from: [u8; 4]| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((from, 0).into()).unwrap();
            socket.connect(to).await.unwrap()
        };
        // All connections fit into the backlog, although nothing accepts them yet.
        let mut connections = Vec::new();
        for _ in 0..connection_limit() / 2 {
            connections.push(connect([127, 0, 0, 1]).await);
        }
        let ca = CertificateAuthority::generate().unwrap();
        let credentials = Credentials::issue(&ca, &Identity::controller("c1"), &[]).unwrap();
        let server = ApiListener {
            app: Router::new().route("/", get(async || "here")),
            trust: Trust::new(credentials).unwrap(),
            certificate: None,
            allow_plaintext: false,
            stop: CancellationToken::new(),
        };
        let serving = tokio::spawn(server.serve(listener, None));
        let request = async |from: [u8; 4]| {
            let mut stream = connect(from).await;
            let mut response = Vec::new();
            // A rejected client receives either nothing or a connection reset.
            _ = stream
                .write_all(b"GET / HTTP/1.1\r\nHost: c\r\nConnection: close\r\n\r\n")
                .await;
            _ = stream.read_to_end(&mut response).await;
            String::from_utf8(response).unwrap()
        };
        assert_eq!(request([127, 0, 0, 1]).await, "");
        assert!(request([127, 0, 0, 2]).await.starts_with("HTTP/1.1 200"));
        connections.truncate(1);
        while request([127, 0, 0, 1]).await.is_empty() {
            tokio::task::yield_now().await;
        }
        serving.abort();
    }

    #[test]
    fn same_host_is_detected_for_any_local_address() {
        let local = |from: &str, to: &str| is_same_host(from.parse().unwrap(), to.parse().unwrap());
        assert!(local("127.0.0.1", "127.0.0.1"));
        assert!(local("10.0.0.11", "10.0.0.11"));
        assert!(local("10.0.0.11", "::ffff:10.0.0.11"));
        assert!(!local("10.0.0.12", "10.0.0.11"));
    }

    #[tokio::test]
    async fn local_socket_is_private_and_supports_long_paths() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("d".repeat(100)).join("e".repeat(100));
        std::fs::create_dir_all(&deep).unwrap();
        std::fs::write(deep.join(LOCAL_SOCKET), "left by one that was killed").unwrap();
        let socket = listen_local(&deep).unwrap();
        let mode = std::fs::metadata(deep.join(LOCAL_SOCKET))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
        drop(socket);
        assert!(!deep.join(LOCAL_SOCKET).exists());
    }
}
