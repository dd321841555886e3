//! What strangers and greedy clients can do to the controllers, all at once: nothing that others notice.
//!
//! An address may have half of the API's 4,096 places; above that it is turned away. So whoever floods comes from another one than
//! the clients, who are far below that and all have to be answered.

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

/// Where clients of the API are.
const NEAR: Ipv4Addr = Ipv4Addr::LOCALHOST;
/// Where whoever floods is.
const FAR: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// Clients of the API that want an answer at the same time.
const CLIENTS: usize = 1000;
/// Connections of each kind that are never served; more than the controllers' port has places for strangers.
const IDLE: usize = 300;
/// Clients that send more than is taken, and such as do not read.
const GREEDY: usize = 64;
/// KiB that a controller may have more than before while all that goes on: 64 bodies of 1 MiB, and 64 for each of 2,000
/// connections. Half of it is usual.
const MEMORY: u64 = (64 << 10) + 2000 * 64;
/// For one answer, however much the machine has to do.
const PATIENCE: Duration = Duration::from_mins(2);

/// What is open to everybody, and large.
const DOCUMENT: &str = "/api/v1/openapi.json";
/// Clients of each kind that take their answers slowly.
const SLOW: usize = 8;
/// Bytes of the answers that each of them asks for: more than the kernels of both ends take ahead.
const ASKED: usize = 8 << 20;
/// Between two reads of such a client.
const SIP: Duration = Duration::from_millis(250);
/// Bytes that a controller's kernel may keep for one connection. Of a client that reads nothing it takes 3 MB where it may.
const UNSENT: u64 = 256 << 10;
/// On a machine that has much else to do a leader may lose its place by that alone; not as often as this.
const FLOODS: usize = 3;
/// Tokens that are guessed, one after the other.
const GUESSES: usize = 16;

/// Resident memory of a controller, KiB.
fn memory(cluster: &Cluster, name: &str) -> anyhow::Result<u64> {
    let pid = cluster.pid(name).context("it does not run")?;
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

/// Connections on which `first` is said, and nothing more.
async fn silent(port: u16, count: usize, first: &[u8]) -> anyhow::Result<Vec<TcpStream>> {
    let mut all = Vec::new();
    for _ in 0..count {
        let mut stream = connect(FAR, port).await?;
        // It may have been shut out already.
        _ = stream.write_all(first).await;
        all.push(stream);
    }
    Ok(all)
}

/// The status of an answer to a request that is sent as it is.
async fn ask(from: Ipv4Addr, port: u16, request: Vec<u8>) -> anyhow::Result<u16> {
    let asked = async {
        let mut stream = connect(from, port).await?;
        // Who says too much is answered before he has ended.
        _ = stream.write_all(&request).await;
        let mut head = [0; 12];
        stream.read_exact(&mut head).await?;
        let status = std::str::from_utf8(head.get(9..).unwrap_or_default())?.parse()?;
        // The rest is taken, too.
        _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
        Ok(status)
    };
    timeout(PATIENCE, asked).await.context("no answer")?
}

fn get(path: &str, token: &str) -> Vec<u8> {
    format!("GET {path} HTTP/1.1\r\nHost: c\r\nConnection: close\r\nAuthorization: Bearer {token}\r\n\r\n")
        .into()
}

/// A token with another secret.
fn guessed(token: &str) -> String {
    let mut parts: Vec<&str> = token.split('-').collect();
    let zeros = "0".repeat(32);
    parts[2] = &zeros;
    parts.join("-")
}

/// Asks `count` times at once; the answers' statuses, or an error if one has none.
async fn all(from: Ipv4Addr, port: u16, count: usize, request: &[u8]) -> anyhow::Result<Vec<u16>> {
    let asking: Vec<_> = (0..count)
        .map(|_| tokio::spawn(ask(from, port, request.to_vec())))
        .collect();
    let mut statuses = Vec::new();
    for one in asking {
        statuses.push(one.await??);
    }
    Ok(statuses)
}

/// Has [`CLIENTS`] ask at once, and those again that a busy controller has told to. How many of them that were.
async fn each_is_answered(api: u16, request: &[u8]) -> anyhow::Result<usize> {
    let (begun, mut asking, mut late) = (Instant::now(), CLIENTS, None);
    while asking > 0 {
        let answers = all(NEAR, api, asking, request).await?;
        let other = answers.iter().find(|status| ![200, 503].contains(*status));
        ensure!(other.is_none(), "a client was answered {other:?}");
        asking = answers.iter().filter(|status| **status == 503).count();
        ensure!(
            asking == 0 || begun.elapsed() < PATIENCE,
            "{asking} of {CLIENTS} clients are still told to ask again"
        );
        late.get_or_insert(asking);
    }
    Ok(late.unwrap_or_default())
}

/// All of it against the leader, while `writer` writes. `served` is asked meanwhile whether members are.
pub(crate) fn nobody_notices(
    cluster: &Cluster,
    writer: &Writer,
    token: &str,
    served: impl Fn() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    for _ in 0..FLOODS {
        let leader = cluster.leader()?;
        flood(cluster, &leader, writer, token, &served)?;
        let now = cluster.leader()?;
        if now == leader {
            return Ok(());
        }
        println!("{now} leads instead of {leader}");
    }
    anyhow::bail!("{FLOODS} floods, and after each another controller had to lead")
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

    let wrong = get("/api/v1/nodes", &guessed(token));
    let mut huge = format!(
        "POST /api/v1/volumes HTTP/1.1\r\nHost: c\r\nAuthorization: Bearer {token}\r\nContent-Length: {}\r\n\r\n",
        1_u64 << 30
    )
    .into_bytes();
    huge.resize(3 << 20, b' ');
    let idle = cluster.run(async {
        let mut idle = silent(peers, IDLE, b"").await?;
        idle.extend(silent(api, IDLE, b"").await?);
        idle.extend(silent(api, IDLE, b"GET /api/v1/nodes HTTP/1.1\r\nHost: ").await?);
        for _ in 0..GREEDY {
            idle.push(greedy(FAR, api, 64).await?);
        }
        anyhow::Ok(idle)
    })?;
    ensure!(served()?, "a member is shut out by strangers");
    let floods = cluster.spawn(async move {
        let refused = all(FAR, api, GREEDY, &huge).await?;
        anyhow::Ok((all(FAR, api, IDLE, &wrong).await?, refused))
    });
    let begun = Instant::now();
    let late = cluster.run(each_is_answered(api, &get("/api/v1/nodes", token)))?;
    println!(
        "{CLIENTS} clients were answered in {:?}, {late} had to ask again",
        begun.elapsed()
    );
    let during = memory(cluster, leader)?;
    ensure!(served()?, "a member is shut out by clients");
    writer.wait_for(100)?;
    let (wrong, huge) = cluster.run(floods)??;
    drop(idle);

    ensure!(wrong.iter().all(|status| *status == 401), "{wrong:?}");
    ensure!(huge.iter().all(|status| *status == 413), "{huge:?}");
    println!(
        "{leader}: {before} KiB before, {during} KiB with {CLIENTS} clients, {} idle connections",
        3 * IDLE
    );
    ensure!(during < before + MEMORY, "{before} KiB have become {during}");
    ensure!(CONTROLLERS.iter().all(|name| cluster.pid(name).is_some()));
    Ok(())
}

/// As on a machine whose disk hangs. Another one leads by then; whoever waited is answered by that one. On a busy machine that
/// may take longer than a request waits for it: then it is told so, and asks again.
#[test]
fn a_controller_that_stood_still_answers_all_who_waited() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let file = cluster.scratch().join("ci.token");
        let text = file.display().to_string();
        let made = cluster.storctl(&["token", "create", "ci", "--role", "admin", "--file", &text])?;
        ensure!(made.0 == 0, "{made:?}");
        let request = get("/api/v1/nodes", std::fs::read_to_string(&file)?.trim());
        for _ in 0..4 {
            let leader = cluster.leader()?;
            let (api, pid) = (
                cluster.port(&leader)?,
                cluster.pid(&leader).context("it does not run")?,
            );
            let before = cluster.run(all(NEAR, api, 1, &request))?;
            let waiting = request.clone();
            let waiting = cluster.spawn(async move { each_is_answered(api, &waiting).await });
            // Some are in work, others come when it stands.
            std::thread::sleep(Duration::from_millis(250));
            process::pause(pid, &cluster.dir())?;
            // Longer than an election takes.
            std::thread::sleep(Duration::from_secs(7));
            process::resume(pid, &cluster.dir())?;
            let late = cluster.run(waiting)??;
            println!("{late} of {CLIENTS} had to ask again");
            ensure!(before == [200] && late < CLIENTS, "it takes itself for cut off");
            cluster.wait_healthy()?;
        }
        Ok(())
    })
}

/// Asks for the document again and again, on one connection.
async fn greedy(from: Ipv4Addr, port: u16, times: usize) -> anyhow::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    // Less than a segment would be room for none on loopback, where they are large.
    socket.set_recv_buffer_size(128 << 10)?;
    socket.bind((from, 0).into())?;
    let mut stream = socket.connect((Ipv4Addr::LOCALHOST, port).into()).await?;
    let asks = |last: &str| format!("GET {DOCUMENT} HTTP/1.1\r\nHost: c\r\n{last}\r\n");
    let requests = asks("").repeat(times - 1) + &asks("Connection: close\r\n");
    stream.write_all(requests.as_bytes()).await?;
    Ok(stream)
}

/// Reads so many bytes now and then until there is a `hurry`, then all that comes.
async fn sip(mut stream: TcpStream, bytes: usize, hurry: Arc<AtomicBool>) -> anyhow::Result<String> {
    let (mut taken, mut sip) = (Vec::new(), vec![0; bytes]);
    while !hurry.load(Ordering::SeqCst) {
        let count = stream.read(&mut sip).await.unwrap_or(0);
        if count == 0 {
            break;
        }
        taken.extend_from_slice(&sip[..count]);
        tokio::time::sleep(SIP).await;
    }
    // It may have been shut out.
    _ = timeout(PATIENCE, stream.read_to_end(&mut taken)).await?;
    Ok(String::from_utf8_lossy(&taken).into_owned())
}

/// For each connection that a controller has from an address: bytes that its kernel keeps until they are taken.
fn unsent(port: u16, from: Ipv4Addr) -> anyhow::Result<Vec<u64>> {
    let here = format!(":{port:04X}");
    // As the processor has it.
    let there = format!("{:08X}:", u32::from_ne_bytes(from.octets()));
    let of = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        // What a program has closed has no inode.
        let open = words[1].ends_with(&here) && words[2].starts_with(&there) && words[9] != "0";
        let (queue, _) = words[4].split_once(':')?;
        open.then(|| u64::from_str_radix(queue, 16).ok())?
    };
    let table = std::fs::read_to_string("/proc/net/tcp")?;
    Ok(table.lines().skip(1).filter_map(of).collect())
}

fn client(api: u16, token: &Path) -> anyhow::Result<Client> {
    Ok(Client::new(&Options {
        urls: vec![format!("http://127.0.0.1:{api}")],
        token_file: Some(token.to_owned()),
        ca_file: None,
        timeout: PATIENCE,
    })?)
}

/// How often one client is answered while another one guesses tokens, each with one request at a time.
async fn answered_meanwhile(honest: &Client, guessing: &Client) -> anyhow::Result<usize> {
    let guesses = async {
        for _ in 0..GUESSES {
            let refused = guessing.nodes().await;
            ensure!(matches!(refused, Err(Error::Unauthorized(_))), "{refused:?}");
        }
        Ok(())
    };
    let mut answered = 0;
    let asking = async {
        loop {
            match honest.nodes().await {
                Ok(_) => answered += 1,
                Err(error) => return error,
            }
        }
    };
    tokio::select! {
        done = guesses => done?,
        error = asking => return Err(error.into()),
    }
    Ok(answered)
}

/// A token, and the same with another secret.
fn tokens(cluster: &Cluster) -> anyhow::Result<(PathBuf, PathBuf)> {
    let (good, wrong) = (
        cluster.scratch().join("ci.token"),
        cluster.scratch().join("wrong"),
    );
    let text = good.display().to_string();
    let made = cluster.storctl(&["token", "create", "ci", "--role", "viewer", "--file", &text])?;
    ensure!(made.0 == 0, "{made:?}");
    std::fs::write(&wrong, guessed(&std::fs::read_to_string(&good)?))?;
    Ok((good, wrong))
}

/// Whoever is on a slow line gets all he asked for. Whoever takes next to nothing is shut out, and has cost little until then.
#[test]
fn slow_readers_get_all_greedy_ones_are_shut_out_and_guesses_are_slow() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let leader = cluster.leader()?;
        let api = cluster.port(&leader)?;
        let (good, wrong) = tokens(cluster)?;
        let document = http::request(&cluster.socket(&leader), "GET", DOCUMENT, "")?.body;
        let (times, hurry) = (ASKED / document.len() + 1, Arc::new(AtomicBool::new(false)));
        let start = |from, bytes| -> anyhow::Result<Vec<_>> {
            let begin = |_| {
                let stream = cluster.run(greedy(from, api, times))?;
                Ok(cluster.spawn(sip(stream, bytes, Arc::clone(&hurry))))
            };
            (0..SLOW).map(begin).collect()
        };
        // In 30 s half a MiB, and 2 KiB.
        let slow = start(NEAR, 4096)?;
        let greedy = start(FAR, 16)?;
        wait::that(wait::LONG, "the greedy ones are answered", || {
            let waits = unsent(api, FAR)?;
            let all = waits.len() == SLOW && waits.iter().all(|bytes| *bytes > 0);
            Ok(if all { Ok(()) } else { Err(format!("{waits:?}")) })
        })?;

        let (honest, guessing) = (client(api, &good)?, client(api, &wrong)?);
        // In a moment in which the machine has much to do, an honest client waits as long.
        wait::that(wait::LONG, "guesses take longer than other requests", || {
            let answered = cluster.run(answered_meanwhile(&honest, &guessing))?;
            println!("{answered} answers while {GUESSES} tokens were guessed");
            Ok(if answered >= 2 * GUESSES {
                Ok(())
            } else {
                Err(format!("{answered} answers while {GUESSES} tokens were guessed"))
            })
        })?;

        wait::that(wait::LONG, "the greedy ones are shut out", || {
            let waits = unsent(api, FAR)?;
            ensure!(waits.iter().all(|bytes| *bytes < UNSENT), "{waits:?} bytes wait");
            Ok(if waits.is_empty() {
                Ok(())
            } else {
                Err(format!("{waits:?} bytes wait"))
            })
        })?;
        hurry.store(true, Ordering::SeqCst);
        for one in slow {
            let whole = cluster.run(one)??.matches(&document).count();
            ensure!(whole == times, "a slow reader got {whole} of {times} answers");
        }
        for one in greedy {
            let whole = cluster.run(one)??.matches(&document).count();
            ensure!(whole < times, "a greedy one got all");
        }
        Ok(())
    })
}
