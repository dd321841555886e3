//! Connections of the API's clients: TLS and plain HTTP on one port, told apart by the first byte, and a socket in the
//! controller's directory for whoever owns that.
//!
//! Everything has a limit: connections, of all and of one address; the time for a handshake and for the head of a
//! request; and the time in which a client takes nothing of its answer.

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
use stor_pki::Trust;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::auth::authenticate::Peer;
use crate::limits::per_client::Guests;
use crate::limits::slow_client::Brisk;

/// Connections at the same time; a controller needs files for other things, too.
const MOST: u32 = 4096;
/// Of the local socket, besides.
const MOST_LOCAL: usize = 256;
/// For the first byte and a handshake.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// For the head of a request; also how long a connection may be idle.
const HEAD: Duration = Duration::from_secs(30);
/// Of a connection, for the head of a request and for what is sent.
const BUFFER: usize = 32 << 10;
/// Bytes of an answer that the kernel takes ahead of the line. Left to itself it took 3 MB for each client that read nothing; and
/// one that read 30 KB a second was taken for stuck, for there was no room for more within [`crate::limits::slow_client`]'s time.
const AHEAD: u32 = 32 << 10;
/// A client that takes nothing of its answer for so long is gone, or means harm.
const STUCK: Duration = Duration::from_secs(30);
/// A connection that is silent for so long is asked whether it is still there.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// After an error of the system, such as too many open files.
const PAUSE: Duration = Duration::from_millis(100);
/// First byte of a TLS connection: a handshake record (RFC 8446, 5.1).
const TLS: u8 = 0x16;

/// See the module.
#[derive(Debug)]
pub struct Entrance {
    /// What is served.
    pub app: Router,
    /// What is shown to clients.
    pub trust: Trust,
    /// Plain HTTP from other machines, too.
    pub plain: bool,
    /// Ends it.
    pub stop: CancellationToken,
}

impl Entrance {
    /// Serves until told to stop, then until the requests under way have ended.
    pub async fn serve(self, listener: TcpListener, local: Option<Socket>) {
        let entrance = Arc::new(self);
        let tracker = TaskTracker::new();
        tokio::join!(
            serve_remote(Arc::clone(&entrance), listener, tracker.clone()),
            serve_local(Arc::clone(&entrance), local, tracker.clone()),
        );
        tracker.close();
        tracker.wait().await;
    }

    async fn welcome(&self, stream: TcpStream, address: IpAddr) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let socket = SockRef::from(&stream);
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEP_ALIVE))?;
        socket.set_tcp_user_timeout(Some(STUCK))?;
        socket.set_tcp_notsent_lowat(AHEAD)?;
        let peer = Peer::Remote(address);
        let mut first = [0];
        if timeout(HANDSHAKE, stream.peek(&mut first)).await?? == 0 {
            return Ok(());
        }
        if first == [TLS] {
            let stream = timeout(HANDSHAKE, self.trust.accept_client(stream)).await??;
            self.converse(Brisk::new(stream), peer).await;
        } else {
            let open = self.plain || is_here(address, stream.local_addr()?.ip());
            let peer = if open { peer } else { Peer::Plain };
            self.converse(Brisk::new(stream), peer).await;
        }
        Ok(())
    }

    async fn converse<S>(&self, stream: S, peer: Peer)
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut http = auto::Builder::new(TokioExecutor::new()).http1_only();
        http.http1()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD)
            .max_buf_size(BUFFER);
        let service = TowerToHyperService::new(self.app.clone().layer(Extension(peer)));
        let mut talk = std::pin::pin!(http.serve_connection(TokioIo::new(stream), service));
        let ended = tokio::select! {
            ended = talk.as_mut() => ended,
            () = self.stop.cancelled() => {
                talk.as_mut().graceful_shutdown();
                talk.await
            }
        };
        if let Err(error) = ended {
            tracing::debug!(?peer, %error, "a connection of the API ended");
        }
    }
}

/// Whether a connection never left this machine: an address of its own is on both ends.
fn is_here(from: IpAddr, to: IpAddr) -> bool {
    from.is_loopback() || from == to.to_canonical()
}

async fn serve_remote(entrance: Arc<Entrance>, listener: TcpListener, tracker: TaskTracker) {
    // How many connections each address has.
    let guests = Guests::default();
    let places = usize::try_from(places()).unwrap_or(usize::MAX);
    while let Some(accepted) = entrance.stop.run_until_cancelled(listener.accept()).await {
        let (stream, address) = match accepted {
            Ok((stream, address)) => (stream, address.ip().to_canonical()),
            Err(error) => {
                tracing::warn!(%error, "a connection of the API could not be taken");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        // Closed at once, so that the client asks another controller.
        if tracker.len() >= places {
            tracing::debug!(%address, "the API has as many connections as it takes");
            continue;
        }
        let Some(guest) = guests.enter(address, places / 2) else {
            tracing::debug!(%address, "this address has as many connections to the API as one may have");
            continue;
        };
        let entrance = Arc::clone(&entrance);
        tracker.spawn(async move {
            if let Err(error) = entrance.welcome(stream, address).await {
                tracing::debug!(%address, %error, "a connection of the API ended before it began");
            }
            drop(guest);
        });
    }
}

/// Connections this process has files for: as many again stay for everything else. The usual 1024 are soon used up.
fn places() -> u64 {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "the limit of open files could not be raised");
    }
    let files = getrlimit(Resource::Nofile).current;
    files.map_or(MOST.into(), |files| u64::from(MOST).min(files / 2))
}

/// As many can wait in the kernel as are taken. With its usual 1,024, a controller that stands still for some seconds had the
/// kernel break off connections that their clients took for made.
pub fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(MOST)
}

async fn serve_local(entrance: Arc<Entrance>, socket: Option<Socket>, tracker: TaskTracker) {
    let Some(socket) = socket else { return };
    let places = Arc::new(tokio::sync::Semaphore::new(MOST_LOCAL));
    loop {
        let Some(Ok(place)) = entrance
            .stop
            .run_until_cancelled(Arc::clone(&places).acquire_owned())
            .await
        else {
            return;
        };
        match entrance.stop.run_until_cancelled(socket.listener.accept()).await {
            None => return,
            Some(Ok((stream, _))) if is_owner(&stream) => {
                let entrance = Arc::clone(&entrance);
                tracker.spawn(async move {
                    entrance.converse(stream, Peer::Local).await;
                    drop(place);
                });
            }
            Some(Ok(_)) => tracing::warn!("somebody else than its owner came to the controller's socket"),
            Some(Err(error)) => {
                tracing::warn!(%error, "a connection to the controller's socket could not be taken");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

/// Root, or whoever runs this controller: both can read all it has anyway.
fn is_owner(stream: &UnixStream) -> bool {
    let me = rustix::process::geteuid().as_raw();
    stream
        .peer_cred()
        .is_ok_and(|who| who.uid() == 0 || who.uid() == me)
}

/// The socket in a controller's directory, which goes with this.
#[derive(Debug)]
pub struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(%error, "the controller's socket could not be removed");
        }
    }
}

/// Makes the socket. The caller has the directory's lock.
pub fn local(dir: &Path) -> io::Result<Socket> {
    let path = dir.join(LOCAL_SOCKET);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    // The path of a socket has at most 107 bytes; a directory's may have more.
    let directory = std::fs::File::open(dir)?;
    let near = format!("/proc/self/fd/{}/{LOCAL_SOCKET}", directory.as_raw_fd());
    let listener = UnixListener::bind(near)?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
    Ok(Socket { listener, path })
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use stor_pki::{Authority, Credentials, Identity};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn one_address_has_half_of_the_places_and_is_turned_away_above() {
        let listener = listen(([127, 0, 0, 1], 0).into()).unwrap();
        let to = listener.local_addr().unwrap();
        let connect = async |from: [u8; 4]| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((from, 0).into()).unwrap();
            socket.connect(to).await.unwrap()
        };
        // All of them can wait, though nobody takes them yet.
        let mut inside = Vec::new();
        for _ in 0..places() / 2 {
            inside.push(connect([127, 0, 0, 1]).await);
        }
        let authority = Authority::generate().unwrap();
        let credentials = Credentials::issue(&authority, &Identity::controller("c1"), &[]).unwrap();
        let entrance = Entrance {
            app: Router::new().route("/", get(async || "here")),
            trust: Trust::new(credentials).unwrap(),
            plain: false,
            stop: CancellationToken::new(),
        };
        let serving = tokio::spawn(entrance.serve(listener, None));
        let ask = async |from: [u8; 4]| {
            let mut stream = connect(from).await;
            let mut answer = Vec::new();
            // Whoever is turned away hears nothing, or that the connection was reset.
            _ = stream
                .write_all(b"GET / HTTP/1.1\r\nHost: c\r\nConnection: close\r\n\r\n")
                .await;
            _ = stream.read_to_end(&mut answer).await;
            String::from_utf8(answer).unwrap()
        };
        assert_eq!(ask([127, 0, 0, 1]).await, "");
        assert!(ask([127, 0, 0, 2]).await.starts_with("HTTP/1.1 200"));
        inside.truncate(1);
        while ask([127, 0, 0, 1]).await.is_empty() {
            tokio::task::yield_now().await;
        }
        serving.abort();
    }

    #[test]
    fn plain_http_is_for_this_machine_by_whichever_address() {
        let local = |from: &str, to: &str| is_here(from.parse().unwrap(), to.parse().unwrap());
        assert!(local("127.0.0.1", "127.0.0.1"));
        assert!(local("10.0.0.11", "10.0.0.11"));
        assert!(local("10.0.0.11", "::ffff:10.0.0.11"));
        assert!(!local("10.0.0.12", "10.0.0.11"));
    }

    #[tokio::test]
    async fn the_socket_is_its_owners_however_deep_its_directory_is() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("d".repeat(100)).join("e".repeat(100));
        std::fs::create_dir_all(&deep).unwrap();
        std::fs::write(deep.join(LOCAL_SOCKET), "left by one that was killed").unwrap();
        let socket = local(&deep).unwrap();
        let mode = std::fs::metadata(deep.join(LOCAL_SOCKET))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
        drop(socket);
        assert!(!deep.join(LOCAL_SOCKET).exists());
    }
}
