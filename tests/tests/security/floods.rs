//! Overload tests: unauthenticated and abusive clients flood the controllers, and other clients must not be
//! affected.
//!
//! One source address may use half of the API's 4,096 connections; further connections from it are rejected.
//! The flood therefore comes from a different address than the regular clients, which stay far below the
//! limit and must all get a response.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use rustix::process::{Resource, getrlimit, setrlimit};
use stor_api::client::{Client, Error, Options};
use stor_tests::cluster::{self, CONTROLLERS, Cluster};
use stor_tests::writer::Writer;
use stor_tests::{http, process, wait};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

/// Source address of the regular API clients.
const CLIENT_ADDRESS: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// Source address of the flood.
const FLOOD_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// Number of regular API clients that send a request at the same time.
const CLIENTS: usize = 1000;
/// Number of idle connections of each kind. It exceeds the peer port's limit on unauthenticated connections.
const IDLE_CONNECTIONS: usize = 300;
/// Number of clients that send an oversized body, and of clients that do not read their responses.
const ABUSIVE_CLIENTS: usize = 64;
/// Allowed growth of a controller's memory during the flood, in KiB: 64 bodies of 1 MiB, plus 64 KiB for each
/// of 2,000 connections. About half of that is typical.
const MAX_MEMORY_GROWTH_KIB: u64 = (64 << 10) + 2000 * 64;
/// Timeout for one response, long enough for a very busy machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(2);

/// A large document that requires no authentication.
const DOCUMENT: &str = "/api/v1/openapi.json";
/// Number of slow readers of each kind.
const SLOW_READERS: usize = 8;
/// Total response bytes that each slow reader requests: more than the socket buffers at both ends can hold.
const REQUESTED_BYTES: usize = 8 << 20;
/// Delay between two reads of a slow reader.
const SLOW_READ_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum bytes in the send queue of one controller connection. Without a limit, the kernel queues 3 MB for
/// a client that does not read.
const MAX_SEND_QUEUE_BYTES: u64 = 256 << 10;
/// Number of attempts. On a busy machine the leader may change for unrelated reasons, but not this many times
/// in a row.
const MAX_FLOOD_ATTEMPTS: usize = 3;
/// Number of consecutive requests with a wrong token.
const GUESSES: usize = 16;

/// Resident memory of a controller in KiB.
fn memory(cluster: &Cluster, name: &str) -> anyhow::Result<u64> {
    let pid = cluster.pid(name).context("the controller is not running")?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let number = line.and_then(|line| line.split_whitespace().next());
    Ok(number.context("no VmRSS")?.parse()?)
}

async fn connect(from: Ipv4Addr, port: u16) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    socket.connect((Ipv4Addr::LOCALHOST, port).into()).await
}

/// Opens `count` connections that send `first` and then stay idle.
async fn open_idle_connections(port: u16, count: usize, first: &[u8]) -> anyhow::Result<Vec<TcpStream>> {
    let mut all = Vec::new();
    for _ in 0..count {
        let mut stream = connect(FLOOD_ADDRESS, port).await?;
        // The server may already have closed the connection.
        _ = stream.write_all(first).await;
        all.push(stream);
    }
    Ok(all)
}

/// Sends a raw request and returns the status code of the response.
async fn send_request(from: Ipv4Addr, port: u16, request: Vec<u8>) -> anyhow::Result<u16> {
    let exchange = async {
        let mut stream = connect(from, port).await?;
        // The server responds to an oversized request before all of it is sent, so the write may fail.
        _ = stream.write_all(&request).await;
        let mut head = [0; 12];
        stream.read_exact(&mut head).await?;
        let status = std::str::from_utf8(head.get(9..).unwrap_or_default())?.parse()?;
        // Read the rest of the response.
        _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
        Ok(status)
    };
    timeout(RESPONSE_TIMEOUT, exchange)
        .await
        .context("timed out waiting for a response")?
}

fn get(path: &str, token: &str) -> Vec<u8> {
    format!("GET {path} HTTP/1.1\r\nHost: c\r\nConnection: close\r\nAuthorization: Bearer {token}\r\n\r\n")
        .into()
}

/// Returns `token` with a wrong secret.
fn with_wrong_secret(token: &str) -> String {
    let mut parts: Vec<&str> = token.split('-').collect();
    let zeros = "0".repeat(32);
    parts[2] = &zeros;
    parts.join("-")
}

/// Sends `count` requests concurrently and returns their status codes. Fails if any request gets no response.
async fn send_concurrently(
    from: Ipv4Addr,
    port: u16,
    count: usize,
    request: &[u8],
) -> anyhow::Result<Vec<u16>> {
    let tasks: Vec<_> = (0..count)
        .map(|_| tokio::spawn(send_request(from, port, request.to_vec())))
        .collect();
    let mut statuses = Vec::new();
    for one in tasks {
        statuses.push(one.await??);
    }
    Ok(statuses)
}

/// Sends [`CLIENTS`] requests concurrently and retries those that get a 503. Returns how many needed a retry.
async fn send_until_all_succeed(api: u16, request: &[u8]) -> anyhow::Result<usize> {
    let (begun, mut pending, mut retried) = (Instant::now(), CLIENTS, None);
    while pending > 0 {
        let statuses = send_concurrently(CLIENT_ADDRESS, api, pending, request).await?;
        let other = statuses.iter().find(|status| ![200, 503].contains(*status));
        ensure!(other.is_none(), "a client received status {other:?}");
        pending = statuses.iter().filter(|status| **status == 503).count();
        ensure!(
            pending == 0 || begun.elapsed() < RESPONSE_TIMEOUT,
            "{pending} of {CLIENTS} clients still receive status 503"
        );
        retried.get_or_insert(pending);
    }
    Ok(retried.unwrap_or_default())
}

/// Floods the leader while `writer` writes, and checks that regular clients are not affected. `served` is
/// called during the flood to check that enrolled nodes are still served.
pub(crate) fn check_flood_is_harmless(
    cluster: &Cluster,
    writer: &Writer,
    token: &str,
    served: impl Fn() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    for _ in 0..MAX_FLOOD_ATTEMPTS {
        let leader = cluster.leader()?;
        flood(cluster, &leader, writer, token, &served)?;
        let now = cluster.leader()?;
        if now == leader {
            return Ok(());
        }
        println!("the leader changed from {leader} to {now}");
    }
    anyhow::bail!("the leader changed during each of {MAX_FLOOD_ATTEMPTS} floods")
}

fn flood(
    cluster: &Cluster,
    leader: &str,
    writer: &Writer,
    token: &str,
    served: &impl Fn() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let (api, peers) = (cluster.port(leader)?, cluster.peer_port(leader)?);
    let before = memory(cluster, leader)?;

    let wrong = get("/api/v1/nodes", &with_wrong_secret(token));
    let mut huge = format!(
        "POST /api/v1/volumes HTTP/1.1\r\nHost: c\r\nAuthorization: Bearer {token}\r\nContent-Length: {}\r\n\r\n",
        1_u64 << 30
    )
    .into_bytes();
    huge.resize(3 << 20, b' ');
    let idle = cluster.run(async {
        let mut idle = open_idle_connections(peers, IDLE_CONNECTIONS, b"").await?;
        idle.extend(open_idle_connections(api, IDLE_CONNECTIONS, b"").await?);
        idle.extend(
            open_idle_connections(api, IDLE_CONNECTIONS, b"GET /api/v1/nodes HTTP/1.1\r\nHost: ").await?,
        );
        for _ in 0..ABUSIVE_CLIENTS {
            idle.push(request_document(FLOOD_ADDRESS, api, 64).await?);
        }
        anyhow::Ok(idle)
    })?;
    ensure!(served()?, "unauthenticated connections block an enrolled node");
    let floods = cluster.spawn(async move {
        let rejected = send_concurrently(FLOOD_ADDRESS, api, ABUSIVE_CLIENTS, &huge).await?;
        anyhow::Ok((
            send_concurrently(FLOOD_ADDRESS, api, IDLE_CONNECTIONS, &wrong).await?,
            rejected,
        ))
    });
    let begun = Instant::now();
    let retried = cluster.run(send_until_all_succeed(api, &get("/api/v1/nodes", token)))?;
    println!(
        "{CLIENTS} clients were served in {:?}, {retried} had to retry",
        begun.elapsed()
    );
    let during = memory(cluster, leader)?;
    ensure!(served()?, "API clients block an enrolled node");
    writer.wait_for(100)?;
    let (wrong, huge) = cluster.run(floods)??;
    drop(idle);

    ensure!(wrong.iter().all(|status| *status == 401), "{wrong:?}");
    ensure!(huge.iter().all(|status| *status == 413), "{huge:?}");
    println!(
        "{leader}: {before} KiB before, {during} KiB with {CLIENTS} clients, {} idle connections",
        3 * IDLE_CONNECTIONS
    );
    ensure!(
        during < before + MAX_MEMORY_GROWTH_KIB,
        "memory grew from {before} KiB to {during} KiB"
    );
    ensure!(CONTROLLERS.iter().all(|name| cluster.pid(name).is_some()));
    Ok(())
}

/// The leader is paused, as on a machine whose disk hangs. When it resumes, another controller is the leader
/// and serves the waiting requests. On a busy machine a request may time out waiting for the new leader; the
/// client then gets a 503 and retries.
#[test]
fn resumed_controller_serves_all_waiting_requests() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let file = cluster.scratch().join("ci.token");
        let text = file.display().to_string();
        let created = cluster.storctl(&["token", "create", "ci", "--role", "admin", "--file", &text])?;
        ensure!(created.0 == 0, "{created:?}");
        let request = get("/api/v1/nodes", std::fs::read_to_string(&file)?.trim());
        for _ in 0..4 {
            let leader = cluster.leader()?;
            let (api, pid) = (
                cluster.port(&leader)?,
                cluster.pid(&leader).context("the leader is not running")?,
            );
            let before = cluster.run(send_concurrently(CLIENT_ADDRESS, api, 1, &request))?;
            let waiting = request.clone();
            let waiting = cluster.spawn(async move { send_until_all_succeed(api, &waiting).await });
            // Some requests are in progress when the controller is paused, and others arrive afterwards.
            std::thread::sleep(Duration::from_millis(250));
            process::pause(pid, &cluster.dir())?;
            // Longer than an election takes.
            std::thread::sleep(Duration::from_secs(7));
            process::resume(pid, &cluster.dir())?;
            let retried = cluster.run(waiting)??;
            println!("{retried} of {CLIENTS} clients had to retry");
            ensure!(
                before == [200] && retried < CLIENTS,
                "the controller behaves as if it were partitioned"
            );
            cluster.wait_healthy()?;
        }
        Ok(())
    })
}

/// Opens a connection and sends `times` pipelined requests for the document, without reading the responses.
async fn request_document(from: Ipv4Addr, port: u16, times: usize) -> anyhow::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    // The buffer must hold at least one segment, and segments are large on loopback.
    socket.set_recv_buffer_size(128 << 10)?;
    socket.bind((from, 0).into())?;
    let mut stream = socket.connect((Ipv4Addr::LOCALHOST, port).into()).await?;
    let request = |last: &str| format!("GET {DOCUMENT} HTTP/1.1\r\nHost: c\r\n{last}\r\n");
    let requests = request("").repeat(times - 1) + &request("Connection: close\r\n");
    stream.write_all(requests.as_bytes()).await?;
    Ok(stream)
}

/// Reads `bytes` bytes at intervals until `drain` is set, then reads the rest. Returns everything that was
/// read.
async fn read_slowly(mut stream: TcpStream, bytes: usize, drain: Arc<AtomicBool>) -> anyhow::Result<String> {
    let (mut received, mut buffer) = (Vec::new(), vec![0; bytes]);
    while !drain.load(Ordering::SeqCst) {
        let count = stream.read(&mut buffer).await.unwrap_or(0);
        if count == 0 {
            break;
        }
        received.extend_from_slice(&buffer[..count]);
        tokio::time::sleep(SLOW_READ_INTERVAL).await;
    }
    // The server may have closed the connection.
    _ = timeout(RESPONSE_TIMEOUT, stream.read_to_end(&mut received)).await?;
    Ok(String::from_utf8_lossy(&received).into_owned())
}

/// The length in bytes of the kernel's send queue, for each open connection of a controller from the address
/// `from`.
fn send_queue_lengths(port: u16, from: Ipv4Addr) -> anyhow::Result<Vec<u64>> {
    let local = format!(":{port:04X}");
    // The table prints addresses in native byte order.
    let remote = format!("{:08X}:", u32::from_ne_bytes(from.octets()));
    let parse = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        // A socket that its process has closed has no inode.
        let open = words[1].ends_with(&local) && words[2].starts_with(&remote) && words[9] != "0";
        let (queue, _) = words[4].split_once(':')?;
        open.then(|| u64::from_str_radix(queue, 16).ok())?
    };
    let table = std::fs::read_to_string("/proc/net/tcp")?;
    Ok(table.lines().skip(1).filter_map(parse).collect())
}

fn client(api: u16, token: &Path) -> anyhow::Result<Client> {
    Ok(Client::new(&Options {
        urls: vec![format!("http://127.0.0.1:{api}")],
        token_file: Some(token.to_owned()),
        ca_file: None,
        timeout: RESPONSE_TIMEOUT,
    })?)
}

/// Counts the responses to a valid client while another client sends wrong tokens. Each sends one request at
/// a time.
async fn count_responses_during_guessing(honest: &Client, guessing: &Client) -> anyhow::Result<usize> {
    let guesses = async {
        for _ in 0..GUESSES {
            let result = guessing.nodes().await;
            ensure!(matches!(result, Err(Error::Unauthorized(_))), "{result:?}");
        }
        Ok(())
    };
    let mut responses = 0;
    let polling = async {
        loop {
            match honest.nodes().await {
                Ok(_) => responses += 1,
                Err(error) => return error,
            }
        }
    };
    tokio::select! {
        done = guesses => done?,
        error = polling => return Err(error.into()),
    }
    Ok(responses)
}

/// Creates a token file, and a second file with the same token but a wrong secret.
fn tokens(cluster: &Cluster) -> anyhow::Result<(PathBuf, PathBuf)> {
    let (good, wrong) = (
        cluster.scratch().join("ci.token"),
        cluster.scratch().join("wrong"),
    );
    let text = good.display().to_string();
    let created = cluster.storctl(&["token", "create", "ci", "--role", "viewer", "--file", &text])?;
    ensure!(created.0 == 0, "{created:?}");
    std::fs::write(&wrong, with_wrong_secret(&std::fs::read_to_string(&good)?))?;
    Ok((good, wrong))
}

/// A client on a slow link receives all its responses. A client that reads almost nothing is disconnected,
/// and uses little memory until then.
#[test]
fn slow_readers_complete_stalled_readers_disconnect_and_guesses_are_delayed() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let leader = cluster.leader()?;
        let api = cluster.port(&leader)?;
        let (good, wrong) = tokens(cluster)?;
        let document = http::request(&cluster.socket(&leader), "GET", DOCUMENT, "")?.body;
        let (times, drain) = (
            REQUESTED_BYTES / document.len() + 1,
            Arc::new(AtomicBool::new(false)),
        );
        let start = |from, bytes| -> anyhow::Result<Vec<_>> {
            let begin = |_| {
                let stream = cluster.run(request_document(from, api, times))?;
                Ok(cluster.spawn(read_slowly(stream, bytes, Arc::clone(&drain))))
            };
            (0..SLOW_READERS).map(begin).collect()
        };
        // In 30 s, a slow reader reads 0.5 MiB and a stalled reader 2 KiB.
        let slow = start(CLIENT_ADDRESS, 4096)?;
        let stalled = start(FLOOD_ADDRESS, 16)?;
        wait::that(wait::LONG, "responses are queued for the stalled readers", || {
            let queues = send_queue_lengths(api, FLOOD_ADDRESS)?;
            let all_queued = queues.len() == SLOW_READERS && queues.iter().all(|bytes| *bytes > 0);
            Ok(if all_queued {
                Ok(())
            } else {
                Err(format!("{queues:?}"))
            })
        })?;

        let (honest, guessing) = (client(api, &good)?, client(api, &wrong)?);
        // Retry, because on a momentarily busy machine valid requests take just as long.
        wait::that(wait::LONG, "guesses take longer than other requests", || {
            let responses = cluster.run(count_responses_during_guessing(&honest, &guessing))?;
            println!("{responses} responses while {GUESSES} tokens were guessed");
            Ok(if responses >= 2 * GUESSES {
                Ok(())
            } else {
                Err(format!(
                    "{responses} responses while {GUESSES} tokens were guessed"
                ))
            })
        })?;

        wait::that(wait::LONG, "the stalled readers are disconnected", || {
            let queues = send_queue_lengths(api, FLOOD_ADDRESS)?;
            ensure!(
                queues.iter().all(|bytes| *bytes < MAX_SEND_QUEUE_BYTES),
                "{queues:?} bytes are queued"
            );
            Ok(if queues.is_empty() {
                Ok(())
            } else {
                Err(format!("{queues:?} bytes are queued"))
            })
        })?;
        drain.store(true, Ordering::SeqCst);
        for one in slow {
            let complete = cluster.run(one)??.matches(&document).count();
            ensure!(
                complete == times,
                "a slow reader received {complete} of {times} responses"
            );
        }
        for one in stalled {
            let complete = cluster.run(one)??.matches(&document).count();
            ensure!(complete < times, "a stalled reader received all responses");
        }
        Ok(())
    })
}
