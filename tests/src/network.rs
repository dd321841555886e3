//! Simulated network: each machine of a test is a network namespace on one bridge, and filters partition
//! them.
//!
//! ```text
//!   test's own namespace ── veth ──┐
//!   n1 ── veth ──┐                 │
//!   n2 ── veth ──┼── bridge in a namespace of its own; cuts are its filters
//!   k1 ── veth ──┤
//!   VM ── tap ───┘
//! ```
//!
//! A cut drops frames silently, like a broken switch, so connections hang without an error. The test can
//! always reach every machine. The only change to the host's network is one veth interface.
//!
//! Guarantees: all names contain the test's pid. Dropping the network removes everything. After a SIGKILL,
//! the next test removes it.

use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, bail, ensure};
use rustix::process::{Pid, Signal, geteuid, kill_process};
use stor_host::lock;

use crate::leftovers;

/// The peer port of a controller. Ports are the same on every machine, so that filters can distinguish the
/// kinds of traffic.
pub const PEER_PORT: u16 = 3369;
/// The REST API port of a controller.
pub const API_PORT: u16 = 3370;
/// The port of a replica server.
pub const DATA_PORT: u16 = 3371;

/// A packet size above that of a TLS handshake and below that of a write. A veth forwards segments without
/// splitting them at its MTU.
const LARGE_PACKET: u32 = 3000;

/// A packet size just below that of a full segment on a veth.
const TUNNEL_MTU: u32 = 1450;

const PREFIX: &str = "stor-test-";
const NETNS_DIR: &str = "/run/netns";
/// Number of networks that this process has created.
static NETWORK_COUNT: AtomicU32 = AtomicU32::new(0);

/// The kind of traffic that a cut drops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Traffic {
    /// All traffic.
    All,
    /// Traffic to and from controllers: Raft, satellite sessions and the API.
    Control,
    /// The connections to a controller's peer port, as when its firewall has lost a rule. Its own connections work.
    Inbound,
    /// Traffic between engines and replicas.
    Data,
    /// Only the large packets between engines and replicas, as on a link whose MTU is too small.
    LargeData,
    /// Every full-size packet between engines and replicas. With [`Traffic::LargeData`], TCP still makes slow
    /// progress by retransmitting single segments.
    FullSizeData,
}

/// A filter that drops one kind of traffic from one machine to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cut {
    /// The sending machine.
    pub from: String,
    /// The receiving machine, or `None` for all other machines.
    pub to: Option<String>,
    /// The kind of traffic to drop.
    pub traffic: Traffic,
}

impl Cut {
    /// Creates a cut for one direction between two machines.
    pub fn between(from: &str, to: &str, traffic: Traffic) -> Self {
        Self {
            from: from.to_owned(),
            to: Some(to.to_owned()),
            traffic,
        }
    }

    fn rule(&self) -> Vec<String> {
        let interfaces = match &self.to {
            // The test itself must still reach the machine.
            None => format!("iifname \"p-{}\" oifname != \"p-test\"", self.from),
            Some(to) => format!("iifname \"p-{}\" oifname \"p-{to}\"", self.from),
        };
        let ports = match self.traffic {
            Traffic::All => return vec![format!("{interfaces} drop")],
            Traffic::Inbound => return vec![format!("{interfaces} tcp dport {PEER_PORT} drop")],
            Traffic::Control => format!("{{ {PEER_PORT}, {API_PORT} }}"),
            Traffic::Data => DATA_PORT.to_string(),
            Traffic::LargeData => format!("{DATA_PORT} meta length gt {LARGE_PACKET}"),
            Traffic::FullSizeData => format!("{DATA_PORT} meta length gt {TUNNEL_MTU}"),
        };
        ["dport", "sport"]
            .map(|side| format!("{interfaces} tcp {side} {ports} drop"))
            .to_vec()
    }
}

/// Returns the cuts for both directions between two machines.
pub fn both_ways(one: &str, other: &str, traffic: Traffic) -> Vec<Cut> {
    vec![
        Cut::between(one, other, traffic),
        Cut::between(other, one, traffic),
    ]
}

/// Returns the cuts that isolate one machine from all others in both directions, or for [`Traffic::Inbound`] in one.
pub fn isolate(machine: &str, others: &[&str], traffic: Traffic) -> Vec<Cut> {
    let mut cuts = vec![Cut {
        from: machine.to_owned(),
        to: None,
        traffic,
    }];
    cuts.retain(|_| traffic != Traffic::Inbound);
    let others = others.iter().filter(|other| **other != machine);
    cuts.extend(others.map(|other| Cut::between(other, machine, traffic)));
    cuts
}

/// The port of a virtual machine on the bridge.
#[derive(Debug)]
pub(crate) struct Tap {
    /// The namespace of the bridge, in which the VM's kernel must run.
    pub(crate) namespace: PathBuf,
    pub(crate) interface: String,
    /// The machine's position in the network.
    pub(crate) index: usize,
}

/// The network namespaces and the bridge of one test, with the active cuts.
#[derive(Debug)]
pub struct Network {
    prefix: String,
    subnet: Option<u8>,
    machines: Vec<String>,
    vms: Mutex<Vec<String>>,
    cuts: Mutex<Vec<(u32, Vec<Cut>)>>,
}

impl Network {
    /// Returns the prerequisite that this machine lacks, or `None` if it can create a network.
    pub fn missing() -> Option<String> {
        if !geteuid().is_root() {
            return Some("root, for network namespaces".to_owned());
        }
        for (tool, package) in [("ip", "iproute2"), ("nft", "nftables"), ("nsenter", "util-linux")] {
            let found = Command::new(tool)
                .arg("--version")
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .status();
            if found.is_err() {
                return Some(format!("`{tool}` (package {package})"));
            }
        }
        // The kernel may lack support for bridges, veths or bridge filters.
        let probe = Self::create(None, &["a", "b"]).and_then(|network| {
            network.cut(both_ways("a", "b", Traffic::Data))?;
            network.heal_all()
        });
        probe
            .err()
            .map(|error| format!("a kernel with bridges, veths and nftables: {error:#}"))
    }

    /// Creates a network with these machines. `subnet` must be reserved for it while it exists. Without a
    /// subnet, the test itself cannot reach the machines.
    pub fn create(subnet: Option<u8>, machines: &[&str]) -> anyhow::Result<Self> {
        let number = NETWORK_COUNT.fetch_add(1, Ordering::SeqCst);
        let network = Self {
            prefix: format!("{PREFIX}{}-{number}-", std::process::id()),
            subnet,
            machines: machines.iter().map(|name| (*name).to_owned()).collect(),
            vms: Mutex::default(),
            cuts: Mutex::default(),
        };
        network.build(&format!("st{}-{number}", std::process::id()))?;
        Ok(network)
    }

    fn build(&self, host_end: &str) -> anyhow::Result<()> {
        let switch = self.name("switch");
        ip(&format!("netns add {switch}"))?;
        ip(&format!("-n {switch} link add br0 type bridge forward_delay 0"))?;
        ip(&format!("-n {switch} link set br0 up"))?;
        ip(&format!(
            "link add {host_end} type veth peer name p-test netns {switch}"
        ))?;
        ip(&format!("-n {switch} link set p-test master br0 up"))?;
        if let Some(subnet) = self.subnet {
            ip(&format!("addr add 198.18.{subnet}.1/24 dev {host_end}"))?;
        }
        ip(&format!("link set {host_end} up"))?;
        for machine in &self.machines {
            let name = self.name(machine);
            ip(&format!("netns add {name}"))?;
            ip(&format!(
                "link add p-{machine} netns {switch} type veth peer name eth0 netns {name}"
            ))?;
            ip(&format!("-n {switch} link set p-{machine} master br0 up"))?;
            ip(&format!("-n {name} link set lo up"))?;
            ip(&format!(
                "-n {name} addr add {}/24 dev eth0",
                self.address(machine)?
            ))?;
            ip(&format!("-n {name} link set eth0 up"))?;
        }
        Ok(())
    }

    fn name(&self, machine: &str) -> String {
        format!("{}{machine}", self.prefix)
    }

    /// Returns the port of a virtual machine, which is created when the VM first boots.
    pub(crate) fn tap(&self, vm: &str) -> anyhow::Result<Tap> {
        let (switch, interface) = (self.name("switch"), format!("p-{vm}"));
        if self.index(vm).is_err() {
            ip(&format!("-n {switch} tuntap add {interface} mode tap"))?;
            ip(&format!("-n {switch} link set {interface} master br0 up"))?;
            let mut vms = lock(&self.vms);
            vms.push(vm.to_owned());
        }
        Ok(Tap {
            namespace: self.namespace("switch"),
            interface,
            index: self.index(vm)?,
        })
    }

    fn index(&self, machine: &str) -> anyhow::Result<usize> {
        let vms = lock(&self.vms);
        let index = self
            .machines
            .iter()
            .chain(&*vms)
            .position(|known| known == machine);
        index.with_context(|| format!("machine {machine} not found"))
    }

    /// Returns a machine's address.
    pub fn address(&self, machine: &str) -> anyhow::Result<String> {
        Ok(self.host(11 + self.index(machine)?))
    }

    /// Returns one of 50 addresses that belong to no machine.
    pub fn spare_address(&self, index: usize) -> String {
        self.host(200 + index % 50)
    }

    /// 198.18.0.0/15 is reserved for network tests.
    fn host(&self, number: usize) -> String {
        format!("198.18.{}.{number}", self.subnet.unwrap_or(0))
    }

    /// Returns the path of a machine's namespace, for `nsenter --net=`.
    pub fn namespace(&self, machine: &str) -> PathBuf {
        Path::new(NETNS_DIR).join(self.name(machine))
    }

    /// Names of all machines that are namespaces.
    pub fn machines(&self) -> Vec<&str> {
        self.machines.iter().map(String::as_str).collect()
    }

    /// Adds cuts to the active ones. Returns an id for [`Network::heal`].
    pub fn cut(&self, cuts: Vec<Cut>) -> anyhow::Result<u32> {
        let mut all = lock(&self.cuts);
        let number = all.iter().map(|(number, _)| number + 1).max().unwrap_or(0);
        all.push((number, cuts));
        self.apply(&all)?;
        Ok(number)
    }

    /// Removes the cuts with this id.
    pub fn heal(&self, number: u32) -> anyhow::Result<()> {
        let mut all = lock(&self.cuts);
        all.retain(|(known, _)| *known != number);
        self.apply(&all)
    }

    /// Removes all cuts.
    pub fn heal_all(&self) -> anyhow::Result<()> {
        let mut all = lock(&self.cuts);
        all.clear();
        self.apply(&all)
    }

    /// Limits the traffic to a machine to `kbits` kbit/s, or lifts the limit.
    pub fn throttle(&self, machine: &str, kbits: Option<u32>) -> anyhow::Result<()> {
        let change = match kbits {
            Some(kbits) => format!("replace dev p-{machine} root tbf rate {kbits}kbit burst 4k latency 2s"),
            None => format!("delete dev p-{machine} root"),
        };
        ip(&format!("netns exec {} tc qdisc {change}", self.name("switch")))
    }

    /// Limits the traffic from a machine to `kbits` kbit/s, for the rest of the network's life.
    pub fn throttle_uplink(&self, machine: &str, kbits: u32) -> anyhow::Result<()> {
        let limit = format!("tc qdisc replace dev eth0 root tbf rate {kbits}kbit burst 4k latency 200ms");
        ip(&format!("netns exec {} {limit}", self.name(machine)))
    }

    /// Lets idle TCP connections keep their windows, as on many servers. A burst then fills a slow link at once.
    pub fn keep_idle_tcp_windows(&self) -> anyhow::Result<()> {
        self.machines.iter().try_for_each(|machine| {
            let name = self.name(machine);
            ip(&format!(
                "netns exec {name} sysctl net.ipv4.tcp_slow_start_after_idle=0"
            ))
        })
    }

    /// Delays every frame to a machine by 10 ms ± 5 ms and drops 1 % of them, for the rest of the network's life.
    /// Cuts no longer match the machines if the kernel lacks netem.
    pub fn impair(&self) -> anyhow::Result<()> {
        let switch = self.name("switch");
        for machine in &self.machines {
            let netem = format!("tc qdisc replace dev p-{machine} root netem delay 10ms 5ms loss 1%");
            if ip(&format!("netns exec {switch} {netem}")).is_err() {
                self.insert_wirefilter(machine)?;
            }
        }
        Ok(())
    }

    /// Connects a machine to the bridge through a second bridge, two taps and a filter process between them.
    fn insert_wirefilter(&self, machine: &str) -> anyhow::Result<()> {
        let switch = self.name("switch");
        // This bridge must learn no addresses. A broadcast that the machine sends before its port has moved
        // arrives from the filter's side. The bridge would then drop all frames to it until it sends again.
        ip(&format!(
            "-n {switch} link add b-{machine} up type bridge forward_delay 0 ageing_time 0"
        ))?;
        for (tap, bridge) in [("in", "br0"), ("out", &format!("b-{machine}"))] {
            ip(&format!("-n {switch} tuntap add {tap}-{machine} mode tap"))?;
            ip(&format!(
                "-n {switch} link set {tap}-{machine} master {bridge} up"
            ))?;
        }
        // wirefilter must open the taps itself. On pipes, its two directions share one buffer for partial frames,
        // which corrupts their lengths. `-v` splits its value at the first colon, so the first address comes from
        // a file. Its path must have no colon or space, which `TMPDIR` might have.
        let mut first = tempfile::NamedTempFile::new_in("/run")?;
        writeln!(first, "tap://in-{machine}")?;
        ip(&format!(
            "netns exec {switch} wirefilter --daemon -N -d LR10+5 -l LR1 -v {}:tap://out-{machine}",
            first.path().display()
        ))?;
        crate::wait::until(crate::wait::LONG, "wirefilter has opened its taps", || {
            let links = ip_output(&format!("-n {switch} -oneline link show"))?;
            let is_open = |tap: &str| {
                let name = format!("{tap}-{machine}:");
                links
                    .lines()
                    .any(|line| line.contains(&name) && line.contains("LOWER_UP"))
            };
            Ok(is_open("in") && is_open("out"))
        })?;
        ip(&format!("-n {switch} link set p-{machine} master b-{machine}"))
    }

    /// Returns the number of TCP segments that a machine has sent, and how many of them were retransmissions.
    pub fn tcp_segments(&self, machine: &str) -> anyhow::Result<(u64, u64)> {
        let table = ip_output(&format!("netns exec {} cat /proc/net/snmp", self.name(machine)))?;
        let rows: Vec<_> = table.lines().filter(|line| line.starts_with("Tcp:")).collect();
        let [names, values] = rows[..] else {
            bail!("no TCP counters in {table}");
        };
        let counter = |wanted: &str| {
            let found = names
                .split(' ')
                .zip(values.split(' '))
                .find(|(name, _)| *name == wanted);
            anyhow::Ok(found.with_context(|| format!("no counter {wanted}"))?.1.parse()?)
        };
        Ok((counter("OutSegs")?, counter("RetransSegs")?))
    }

    /// Replaces the whole filter in one transaction, so that it is never partially applied.
    fn apply(&self, all: &[(u32, Vec<Cut>)]) -> anyhow::Result<()> {
        let mut text = String::from(
            "table bridge stor\ndelete table bridge stor\ntable bridge stor {\n\
             chain forward { type filter hook forward priority 0; policy accept;\n",
        );
        for rule in all.iter().flat_map(|(_, cuts)| cuts).flat_map(Cut::rule) {
            writeln!(text, "{rule}")?;
        }
        text.push_str("}\n}\n");
        let switch = Path::new(NETNS_DIR).join(self.name("switch"));
        let mut child = Command::new("nsenter")
            .arg(format!("--net={}", switch.display()))
            .args(["nft", "-f", "-"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .context("cannot run nft")?;
        // Standard input is closed after the write, because nft reads until the end of the file.
        child
            .stdin
            .take()
            .context("nft has no standard input")?
            .write_all(text.as_bytes())?;
        let output = child.wait_with_output()?;
        ensure!(
            output.status.success(),
            "nft rejected the rules:\n{text}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        remove(&self.prefix);
    }
}

/// Removes the networks of tests that were killed.
pub fn sweep() {
    for name in leftovers::stale_entries(NETNS_DIR, PREFIX) {
        remove(&name);
    }
}

/// Removes the namespaces whose names start with `prefix`. This also removes their veths.
fn remove(prefix: &str) {
    for entry in fs::read_dir(NETNS_DIR).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with(prefix) {
            continue;
        }
        // A filter process would keep the bridge alive.
        if name.ends_with("-switch") {
            let pids = ip_output(&format!("netns pids {name}")).unwrap_or_default();
            for pid in pids.lines().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)) {
                _ = kill_process(pid, Signal::KILL);
            }
        }
        if let Err(error) = ip(&format!("netns del {name}")) {
            eprintln!("cannot remove network namespace {name}: {error:#}");
        }
    }
}

fn ip(args: &str) -> anyhow::Result<()> {
    ip_output(args).map(drop)
}

fn ip_output(args: &str) -> anyhow::Result<String> {
    let output = Command::new("ip")
        .args(args.split(' '))
        .stdin(Stdio::null())
        .output()
        .context("cannot run ip")?;
    if !output.status.success() {
        bail!("ip {args}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8(output.stdout)?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::print_stdout)]

    use super::*;

    fn reaches(network: &Network, from: &str, to: &str, port: u16) -> bool {
        let server = Command::new("nsenter")
            .arg(format!("--net={}", network.namespace(to).display()))
            .args(["python3", "-c"])
            .arg(format!(
                "import socket, sys; s = socket.create_server(('0.0.0.0', {port})); \
                 print('on', flush=True); sys.stdin.read()"
            ))
            // It listens for as long as this pipe is open, however late the client starts.
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut server = server.unwrap();
        let mut line = String::new();
        let mut out = std::io::BufReader::new(server.stdout.take().unwrap());
        std::io::BufRead::read_line(&mut out, &mut line).unwrap();
        let address = network.address(to).unwrap();
        let client = Command::new("nsenter")
            .arg(format!("--net={}", network.namespace(from).display()))
            .args(["python3", "-c"])
            .arg(format!(
                "import socket; socket.create_connection(('{address}', {port}), 1)"
            ))
            .stderr(Stdio::null())
            .status();
        _ = server.kill();
        _ = server.wait();
        client.unwrap().success()
    }

    #[test]
    fn cuts_drop_only_matching_traffic() {
        if let Some(missing) = Network::missing() {
            crate::skip::skipped("cuts between network namespaces", &missing);
            return;
        }
        if Command::new("python3").arg("--version").output().is_err() {
            crate::skip::skipped("cuts between network namespaces", "python3");
            return;
        }
        let ports = crate::ports::Ports::reserve().unwrap();
        let network = Network::create(Some(ports.block()), &["a", "b", "c"]).unwrap();
        assert!(reaches(&network, "a", "b", DATA_PORT));
        let cut = network.cut(both_ways("a", "b", Traffic::Data)).unwrap();
        assert!(!reaches(&network, "a", "b", DATA_PORT));
        assert!(
            reaches(&network, "a", "b", PEER_PORT),
            "other kinds of traffic must pass"
        );
        assert!(
            reaches(&network, "a", "c", DATA_PORT),
            "traffic to other machines must pass"
        );
        let other = network
            .cut(isolate("c", &["a", "b", "c"], Traffic::Control))
            .unwrap();
        assert!(!reaches(&network, "a", "c", API_PORT));
        network.heal(cut).unwrap();
        assert!(reaches(&network, "a", "b", DATA_PORT));
        assert!(
            !reaches(&network, "c", "b", PEER_PORT),
            "the second cut must still be active"
        );
        network.heal(other).unwrap();
        assert!(reaches(&network, "c", "b", PEER_PORT));
        // A cut in one direction is enough to prevent a connection.
        network.cut(vec![Cut::between("b", "a", Traffic::All)]).unwrap();
        assert!(!reaches(&network, "a", "b", DATA_PORT));
        let names: Vec<PathBuf> = ["a", "b", "c", "switch"]
            .iter()
            .map(|m| network.namespace(m))
            .collect();
        drop(network);
        assert!(names.iter().all(|name| !name.exists()));
    }
}
