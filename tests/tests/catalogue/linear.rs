//! Linearizability of the API under leader failures. Clients read and write concurrently through all
//! controllers while the leader is killed, paused until another is elected without its knowledge, or
//! partitioned from the others in one or both directions. The responses must be linearizable.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use stor_api::objects::Node;
use stor_tests::cluster::{self, CONTROLLERS, Cluster, STORAGE, machine_of};
use stor_tests::network::{self, Cut, Network, Traffic};
use stor_tests::{http, process, skip, wait};

use super::register::{self, Operation, Outcome};

/// Each register has one client more than this. Clients whose number is a multiple of it may skip writes.
const CLIENTS: usize = 2;
/// Request timeout. A paused controller never responds, and its clients must not wait for it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Delay between two faults: long enough for an election and some requests.
const FAULT_INTERVAL: Duration = Duration::from_secs(3);
/// Test duration in seconds, unless `STOR_LINEAR_SECONDS` overrides it.
const DEFAULT_SECONDS: u64 = 30;
/// Minimum number of reads, and of writes, for a history to be meaningful.
const MIN_OPERATIONS: usize = 5;
/// Minimum number of attempted writes across all registers. On a busy machine the test runs longer to reach
/// it.
const MIN_WRITE_ATTEMPTS: u64 = 100;

struct Shared {
    clock: AtomicU64,
    stop: AtomicBool,
    values: AtomicU64,
}

/// Runs one client. It reads a register and then overwrites the revision that it read, sending each request
/// to a different controller.
fn client(shared: &Shared, sockets: &[PathBuf], register: &str, number: usize) -> Vec<Operation> {
    let path = format!("/api/v1/nodes/{register}");
    let mut history = Vec::new();
    let mut turn = number;
    while !shared.stop.load(Ordering::SeqCst) {
        turn += 1;
        let began = shared.clock.fetch_add(1, Ordering::SeqCst);
        let response = http::request_within(
            REQUEST_TIMEOUT,
            &sockets[turn % sockets.len()],
            "GET",
            &path,
            "",
            "",
        );
        let Some((revision, value)) = response.ok().as_ref().and_then(parse_register) else {
            thread::sleep(Duration::from_millis(20));
            continue;
        };
        let ended = shared.clock.fetch_add(1, Ordering::SeqCst);
        let outcome = Outcome::Read { revision, value };
        history.push(Operation {
            began,
            ended,
            outcome,
        });
        // Some clients skip the write.
        if number.is_multiple_of(CLIENTS) && turn.is_multiple_of(2) {
            continue;
        }
        turn += 1;
        let value = format!("v{}", shared.values.fetch_add(1, Ordering::SeqCst));
        let headers = format!("if-match: \"{revision}\"\r\n");
        let body = format!("{{\"properties\":{{\"register\":\"{value}\"}}}}");
        let began = shared.clock.fetch_add(1, Ordering::SeqCst);
        let socket = &sockets[turn % sockets.len()];
        let response = http::request_within(REQUEST_TIMEOUT, socket, "PATCH", &path, &headers, &body);
        let ended = shared.clock.fetch_add(1, Ordering::SeqCst);
        let expected = revision;
        let outcome = match response {
            // The write was rejected or not attempted.
            Ok(rejected) if matches!(rejected.status, 412 | 503) => continue,
            Ok(done) if done.status == 200 => match parse_register(&done) {
                // The response contains the current object, which another client may already have
                // overwritten.
                Some((revision, current)) if current == value => Outcome::Wrote {
                    expected,
                    revision,
                    value,
                },
                Some((revision, current)) => {
                    let outcome = Outcome::Read {
                        revision,
                        value: current,
                    };
                    history.push(Operation {
                        began,
                        ended,
                        outcome,
                    });
                    Outcome::Unknown { expected, value }
                }
                None => Outcome::Unknown { expected, value },
            },
            _ => Outcome::Unknown { expected, value },
        };
        history.push(Operation {
            began,
            ended,
            outcome,
        });
    }
    history
}

fn parse_register(response: &http::Response) -> Option<(u64, String)> {
    let node: Node = serde_json::from_str(&response.body).ok()?;
    let value = node.properties.get("register").cloned().unwrap_or_default();
    (response.status == 200).then_some((node.revision, value))
}

/// Kills the leader, or pauses it until another leader has been elected and has served for a while.
fn disrupt_leader(cluster: &Cluster, kill: bool) -> anyhow::Result<()> {
    let leader = cluster.leader()?;
    if kill {
        cluster.kill(&[&leader])?;
        thread::sleep(FAULT_INTERVAL);
        return cluster.start_again(&[&leader]);
    }
    let pid = cluster.pid(&leader).context("no leader")?;
    process::pause(pid, &cluster.dir())?;
    let others: Vec<&str> = CONTROLLERS.into_iter().filter(|name| *name != leader).collect();
    let other = cluster.client_of(others[0])?;
    wait::that(wait::LONG, "another controller is the leader", || {
        Ok(
            match cluster.run(other.with_timeout(REQUEST_TIMEOUT).catalogue()) {
                Ok(_) => Ok(()),
                Err(error) => Err(error.to_string()),
            },
        )
    })?;
    thread::sleep(FAULT_INTERVAL);
    process::resume(pid, &cluster.dir())
}

/// Partitions the leader's machine from the others, in one or both directions, for long enough to elect
/// another leader.
fn partition_leader(cluster: &Cluster, fault: u64) -> anyhow::Result<()> {
    let leader = cluster.leader()?;
    let machine = machine_of(&leader);
    let network = cluster.network()?;
    let others: Vec<&str> = network
        .machines()
        .into_iter()
        .filter(|other| *other != machine)
        .collect();
    let cuts = match fault % 3 {
        0 => network::isolate(&machine, &others, Traffic::All),
        // One-way partitions: the leader can receive but not send, or the reverse.
        1 => others
            .iter()
            .map(|other| Cut::between(&machine, other, Traffic::All))
            .collect(),
        _ => others
            .iter()
            .map(|other| Cut::between(other, &machine, Traffic::All))
            .collect(),
    };
    let cut = network.cut(cuts)?;
    thread::sleep(FAULT_INTERVAL * 2);
    network.heal(cut)
}

/// Runs clients against all controllers while injecting `fault` repeatedly, then checks their histories.
fn run_with_faults(
    cluster: &Cluster,
    mut fault: impl FnMut(u64) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let seconds = std::env::var("STOR_LINEAR_SECONDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(DEFAULT_SECONDS);
    let sockets: Vec<PathBuf> = CONTROLLERS.iter().map(|name| cluster.socket(name)).collect();
    let shared = Arc::new(Shared {
        clock: AtomicU64::new(0),
        stop: AtomicBool::new(false),
        values: AtomicU64::new(0),
    });
    let clients: Vec<_> = STORAGE
        .iter()
        .flat_map(|register| (0..=CLIENTS).map(move |number| (*register, number)))
        .map(|(register, number)| {
            let (shared, sockets) = (Arc::clone(&shared), sockets.clone());
            let thread = thread::spawn(move || client(&shared, &sockets, register, number));
            (register, thread)
        })
        .collect();
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut faults = 0;
    let mut fault_result = Ok(());
    let deadline = end + wait::LONG;
    let enough = || shared.values.load(Ordering::SeqCst) >= MIN_WRITE_ATTEMPTS || Instant::now() > deadline;
    while !(Instant::now() >= end && enough()) && fault_result.is_ok() {
        thread::sleep(FAULT_INTERVAL);
        fault_result = fault(faults);
        faults += 1;
    }
    thread::sleep(FAULT_INTERVAL);
    shared.stop.store(true, Ordering::SeqCst);
    let mut histories = BTreeMap::<&str, Vec<Operation>>::new();
    for (register, client) in clients {
        histories
            .entry(register)
            .or_default()
            .extend(client.join().unwrap());
    }
    fault_result?;
    for (register, history) in &histories {
        let count = |kind: fn(&Outcome) -> bool| history.iter().filter(|one| kind(&one.outcome)).count();
        let (reads, writes, unknown) = (
            count(|did| matches!(did, Outcome::Read { .. })),
            count(|did| matches!(did, Outcome::Wrote { .. })),
            count(|did| matches!(did, Outcome::Unknown { .. })),
        );
        println!(
            "{register}: {reads} reads, {writes} writes, {unknown} with unknown outcome, {faults} faults"
        );
        register::check(history).with_context(|| format!("register {register}"))?;
        ensure!(
            reads >= MIN_OPERATIONS && writes >= MIN_OPERATIONS,
            "too few operations completed on {register}"
        );
    }
    Ok(())
}

#[test]
fn api_is_linearizable_while_leaders_are_killed_and_paused() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        run_with_faults(cluster, |number| {
            disrupt_leader(cluster, number.is_multiple_of(2))
        })
    })
}

#[test]
fn api_is_linearizable_while_leaders_are_partitioned() -> anyhow::Result<()> {
    if let Some(missing) = Network::missing() {
        skip::skipped("network partitions between controllers", &missing);
        return Ok(());
    }
    cluster::with_machines(|cluster| run_with_faults(cluster, |number| partition_leader(cluster, number)))
}
