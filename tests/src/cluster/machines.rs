//! Test cluster on simulated machines, each a network namespace with its own address. `n1 n2 n3` run a
//! controller and a storage node each, and `k1` and `k2` are clients. Each storage pool is a small file
//! system that a test can fill up, and each daemon's wall clock can be set.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use rustix::process::Signal;
use stor_api::calls;
use stor_api::objects::{ControllerRole, MemberRole, NodeKind, NodeSpec, NodeState, PoolSpec, PoolState};

use super::{
    CLIENT, CONTROLLERS, Cluster, POOL, STORAGE, Setup, TIMEOUTS_VAR, api, install_binaries, runtime,
};
use crate::clients::run_ok;
use crate::network::{API_PORT, DATA_PORT, Network, PEER_PORT};
use crate::ports::Ports;
use crate::{leftovers, process, wait};

/// The second diskless node.
pub const SECOND_CLIENT: &str = "k2";
/// Usual size of a storage node's disk. It fits a test volume plus the file system's overhead.
pub(super) const DISK_BYTES: u64 = 400 << 20;
/// Name of the file that fills up a disk.
const BALLAST: &str = "ballast";
/// The domain of the storage nodes' host names.
const DOMAIN: &str = "stor.test";
/// Path of libfaketime in Debian's package.
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

/// The machine on which a daemon runs.
pub fn machine_of(daemon: &str) -> String {
    match daemon.split_at_checked(1) {
        Some(("c" | "s", number)) => format!("n{number}"),
        _ => daemon.to_owned(),
    }
}

/// Gives each storage node of the cluster in `dir` a disk of `bytes` with ext4.
pub(super) fn create_disks(dir: &Path, bytes: u64) -> anyhow::Result<()> {
    for node in STORAGE {
        let (image, mount_point) = (
            dir.with_file_name(format!("{node}.img")),
            dir.join(node).join("pool"),
        );
        fs::create_dir_all(&mount_point)?;
        let (image, mount_point) = (image.display().to_string(), mount_point.display().to_string());
        tool("truncate", &["-s", &bytes.to_string(), &image])?;
        tool("mkfs.ext4", &["-q", "-m", "0", &image])?;
        tool("mount", &["-o", "loop", &image, &mount_point])?;
    }
    Ok(())
}

impl Cluster {
    /// Restarts all storage nodes without what their file systems have not committed.
    pub fn cut_power_of_disks(&self) -> anyhow::Result<()> {
        let disks = STORAGE.map(|node| self.disk(node).display().to_string());
        for disk in &disks {
            tool("xfs_io", &["-x", "-c", "shutdown", disk])?;
        }
        self.kill(&STORAGE)?;
        for (node, disk) in STORAGE.iter().zip(&disks) {
            let image = self.root.join(format!("{node}.img")).display().to_string();
            wait::until(wait::LONG, "the disk is unused", || {
                Ok(tool("umount", &[disk]).is_ok())
            })?;
            tool("mount", &["-o", "loop", &image, disk])?;
            self.start_without_cache(node, "after-the-cut")?;
        }
        Ok(())
    }

    /// Starts a cluster on simulated machines and waits until it is healthy. `prepare` gets its directory, and mounts
    /// the disks of the storage nodes. It has three controllers, whatever the setup says.
    pub fn start_on_machines(
        setup: Setup,
        prepare: impl FnOnce(&Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        leftovers::sweep();
        let ports = Ports::reserve()?;
        let network = Network::create(Some(ports.block()), &["n1", "n2", "n3", CLIENT, SECOND_CLIENT])?;
        let root = leftovers::new_root()?;
        let prepared = Self::prepare(root.clone(), setup, ports, network);
        // From here on, dropping the cluster cleans up.
        let cluster = prepared.inspect_err(|_| leftovers::remove(&root))?;
        if let Err(error) = prepare(&cluster.dir()).and_then(|()| cluster.set_up()) {
            cluster.keep_logs();
            return Err(error);
        }
        Ok(cluster)
    }

    fn prepare(root: PathBuf, setup: Setup, ports: Ports, network: Network) -> anyhow::Result<Self> {
        let dir = install_binaries(&root)?;
        for part in ["run", "log"] {
            fs::create_dir(dir.join(part))?;
        }
        let cluster = Self {
            setup: Setup {
                controllers: &CONTROLLERS,
                ..setup
            },
            client: api(&dir, &CONTROLLERS)?,
            runtime: runtime()?,
            root,
            quickstart: None,
            network: Some(network),
            ports,
            skips_orphan_check: false,
        };
        if setup.has_host_names {
            // Each daemon gets a mount namespace for its hosts file, and must still see the disks that come and go.
            let root = cluster.root.to_string_lossy();
            run_ok("mount", &["--bind", "--make-private", &root, &root])?;
            run_ok("mount", &["--make-shared", &root])?;
            cluster.set_dns(true)?;
        }
        for name in CONTROLLERS {
            let controller_dir = dir.join(name).display().to_string();
            cluster.write_script(name, "stor-controller", &["run", "--dir", &controller_dir])?;
        }
        for name in STORAGE.into_iter().chain([CLIENT, SECOND_CLIENT]) {
            cluster.write_satellite(name)?;
        }
        Ok(cluster)
    }

    fn write_satellite(&self, name: &str) -> anyhow::Result<()> {
        let state = self.dir().join(name);
        let mut args = vec![
            "run".to_owned(),
            "--node".to_owned(),
            name.to_owned(),
            "--state-dir".to_owned(),
            state.display().to_string(),
            "--device-dir".to_owned(),
            self.dir()
                .join(format!("run/dev/{name}/stor"))
                .display()
                .to_string(),
            "--join-token-file".to_owned(),
            self.token_file(name).display().to_string(),
        ];
        for controller in CONTROLLERS {
            let address = self.address(controller)?;
            args.extend([
                "--controller".to_owned(),
                format!("https://{address}:{PEER_PORT}"),
            ]);
        }
        if STORAGE.contains(&name) {
            let data = format!("{}:{DATA_PORT}", self.address(name)?);
            args.extend(["--data-listen".to_owned(), data]);
            if self.setup.has_host_names {
                args.extend(["--data-address".to_owned(), format!("{name}.{DOMAIN}")]);
            }
        }
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        self.write_script(name, "stor-satellite", &args)
    }

    /// Writes a daemon's start script, which is the only way to start it. `STOR_TESTS_SHIFT` offsets the
    /// monotonic and boot-time clocks at the start, because they cannot be changed later. The wall clock
    /// offset is read from a file.
    fn write_script(&self, name: &str, program: &str, words: &[&str]) -> anyhow::Result<()> {
        let dir = self.dir();
        let namespace = self.network()?.namespace(&machine_of(name));
        let clock = if Path::new(FAKETIME).exists() {
            format!(
                "export FAKETIME_TIMESTAMP_FILE={} FAKETIME_CACHE_DURATION=1 FAKETIME_DONT_FAKE_MONOTONIC=1 \
                 NO_FAKE_STAT=1\nclock=LD_PRELOAD={FAKETIME}\n",
                self.clock_file(name).display()
            )
        } else {
            String::new()
        };
        let names = if self.setup.has_host_names {
            format!(
                r#"unshare --mount --propagation slave sh -c 'mount --bind {} /etc/hosts && exec "$@"' -"#,
                self.hosts_file().display()
            )
        } else {
            String::new()
        };
        let pid = dir.join("run").join(format!("{name}.pid"));
        let text = format!(
            "#!/bin/sh\n\
             set -eu\n\
             [ $# -gt 0 ] || set -- {words}\n\
             cd /\n\
             clock=STOR=tests\n\
             {clock}\
             shift=\n\
             [ -z \"${{STOR_TESTS_SHIFT:-}}\" ] || \
             shift=\"unshare --time --boottime=$STOR_TESTS_SHIFT --monotonic=$STOR_TESTS_SHIFT\"\n\
             setsid {names} nsenter --net={namespace} $shift env \"$clock\" {program} \"$@\" \
             </dev/null >>{log} 2>&1 &\n\
             echo $! >{pid}.new\n\
             mv {pid}.new {pid}\n",
            words = words.join(" "),
            namespace = namespace.display(),
            program = self.program(program).display(),
            log = dir.join("log").join(format!("{name}.log")).display(),
            pid = pid.display(),
        );
        let script = dir.join("run").join(format!("{name}.start"));
        fs::write(&script, text).with_context(|| format!("cannot write {}", script.display()))?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
        self.set_wall_clock(name, 0)
    }

    fn set_up(&self) -> anyhow::Result<()> {
        let mut seed = None;
        for name in CONTROLLERS {
            let address = self.address(name)?;
            let (peer, api) = (format!("{address}:{PEER_PORT}"), format!("{address}:{API_PORT}"));
            let dir = self.dir().join(name).display().to_string();
            let verb = if seed.is_some() { "join" } else { "init" };
            let mut args = vec![verb, "--run", "--dir", &dir, "--name", name];
            args.extend(["--peer-listen", &peer, "--api-listen", &api]);
            let token = self.token_file(name).display().to_string();
            if let Some(seed) = seed.as_deref() {
                self.write_token(MemberRole::Controller, name)?;
                args.extend(["--seed", seed, "--join-token-file", &token]);
            }
            self.run_script(name, &args, None)?;
            wait::that(wait::LONG, &format!("controller {name} is a voter"), || {
                Ok(match self.run(self.client.controllers()) {
                    Ok(all) => all
                        .iter()
                        .find(|c| c.name == name && c.online && c.role != ControllerRole::Learner)
                        .map(drop)
                        .ok_or_else(|| format!("{all:?}")),
                    Err(error) => Err(error.to_string()),
                })
            })?;
            seed.get_or_insert(format!("https://{peer}"));
        }
        for name in STORAGE.into_iter().chain([CLIENT, SECOND_CLIENT]) {
            self.add_node(name)?;
        }
        self.wait_healthy()
    }

    /// Creates a node in the catalogue, and its join token.
    pub(super) fn register_node(&self, name: &str) -> anyhow::Result<()> {
        let spec = NodeSpec {
            name: name.to_owned(),
            address: self.address(name)?,
            kind: if STORAGE.contains(&name) {
                NodeKind::Storage
            } else {
                NodeKind::Diskless
            },
            properties: std::collections::BTreeMap::new(),
            tenant: None,
        };
        self.run(self.client.send(calls::create_node(&spec)))?;
        self.write_token(MemberRole::Node, name).map(drop)
    }

    fn add_node(&self, name: &str) -> anyhow::Result<()> {
        self.register_node(name)?;
        self.start_again(&[name])?;
        self.wait_node(name, NodeState::Online)?;
        if !STORAGE.contains(&name) {
            return Ok(());
        }
        let spec = PoolSpec {
            name: POOL.to_owned(),
            node: name.to_owned(),
            dir: self.disk(name).display().to_string(),
            ..PoolSpec::default()
        };
        self.run(self.client.send(calls::create_pool(&spec)))?;
        wait::that(wait::LONG, &format!("the pool of {name} is ready"), || {
            let pool = self.run(self.client.pool(POOL, name))?;
            Ok(if pool.state == PoolState::Ready {
                Ok(())
            } else {
                Err(format!("{pool:?}"))
            })
        })
    }

    /// Returns the mount point of a storage node's disk.
    pub fn disk(&self, node: &str) -> PathBuf {
        self.dir().join(node).join("pool")
    }

    /// Fills a storage node's disk completely.
    pub fn fill_disk(&self, node: &str) -> anyhow::Result<()> {
        let path = self.disk(node).join(BALLAST);
        let mut file = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let block = vec![0xb5_u8; 1 << 20];
        // Halve the write size from 1 MiB down to one sector, so that the remaining space cannot hold a
        // volume block.
        let mut size = block.len();
        while size >= 512 {
            match file.write_all(block.get(..size).unwrap_or_default()) {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => size /= 2,
                Err(error) => return Err(error).context("cannot fill the disk"),
            }
        }
        Ok(())
    }

    /// Frees the space that [`Cluster::fill_disk`] used.
    pub fn free_disk(&self, node: &str) -> anyhow::Result<()> {
        let path = self.disk(node).join(BALLAST);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot remove {}", path.display()))
            }
            _ => Ok(()),
        }
    }

    /// Returns the network between the simulated machines.
    pub fn network(&self) -> anyhow::Result<&Network> {
        self.network
            .as_ref()
            .context("the cluster runs on loopback, not on simulated machines")
    }

    pub(super) fn address(&self, daemon: &str) -> anyhow::Result<String> {
        self.network()?.address(&machine_of(daemon))
    }

    fn hosts_file(&self) -> PathBuf {
        self.dir().join("run/hosts")
    }

    /// Lets the lookups of host names succeed or fail. Returns false if the cluster uses none.
    pub fn set_dns(&self, works: bool) -> anyhow::Result<bool> {
        if !self.setup.has_host_names {
            return Ok(false);
        }
        let mut entries = Vec::new();
        for node in STORAGE.into_iter().filter(|_| works) {
            entries.push(format!("{} {node}.{DOMAIN}\n", self.address(node)?));
        }
        fs::write(self.hosts_file(), entries.concat())?;
        Ok(true)
    }

    fn clock_file(&self, name: &str) -> PathBuf {
        self.dir().join("run").join(format!("{name}.clock"))
    }

    /// Returns the missing prerequisite for setting wall clocks, or `None` if they can be set.
    pub fn missing_faketime() -> Option<String> {
        let missing = !Path::new(FAKETIME).exists();
        missing.then(|| format!("{FAKETIME} (package faketime)"))
    }

    /// Offsets the wall clock of a daemon, and of the engines that it starts, by `seconds`. The change takes
    /// effect within a second.
    pub fn set_wall_clock(&self, name: &str, seconds: i64) -> anyhow::Result<()> {
        let path = self.clock_file(name);
        let new = path.with_extension("new");
        fs::write(&new, format!("{seconds:+}\n"))
            .with_context(|| format!("cannot write {}", new.display()))?;
        fs::rename(&new, &path).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Starts a daemon of a cluster on loopback with its wall clock offset by `seconds`.
    pub fn start_with_wall_clock(&self, name: &str, seconds: i64) -> anyhow::Result<()> {
        let variables = [
            ("LD_PRELOAD", FAKETIME),
            ("FAKETIME", &format!("{seconds:+}")),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ("NO_FAKE_STAT", "1"),
        ];
        self.start_one(name, &variables)
    }

    /// Starts a daemon with its boot-time and monotonic clocks offset by `seconds`.
    pub fn start_shifted(&self, name: &str, seconds: i64) -> anyhow::Result<()> {
        self.run_script(name, &[], Some(seconds))
    }

    fn run_script(&self, name: &str, args: &[&str], shift: Option<i64>) -> anyhow::Result<()> {
        let script = self.dir().join("run").join(format!("{name}.start"));
        let mut command = Command::new(&script);
        command.args(args).stdin(Stdio::null());
        command.envs(self.setup.timeouts.map(|timeouts| (TIMEOUTS_VAR, timeouts)));
        if let Some(seconds) = shift {
            command.env("STOR_TESTS_SHIFT", seconds.to_string());
        }
        let output = command
            .output()
            .with_context(|| format!("cannot run {}", script.display()))?;
        ensure!(output.status.success(), "{} failed: {output:?}", script.display());
        wait::until(wait::LONG, &format!("{name} is running"), || {
            Ok(self.pid(name).is_some())
        })
    }

    /// Stops a daemon with SIGTERM, as an upgrade does, and waits until it has exited.
    pub fn terminate(&self, name: &str) -> anyhow::Result<()> {
        let pid = self.pid(name).with_context(|| format!("{name} is not running"))?;
        process::signal(pid, Signal::TERM, &self.root)?;
        wait::until(wait::LONG, &format!("{name} has exited"), || {
            Ok(process::has_exited(pid))
        })
    }
}

fn tool(program: &str, args: &[&str]) -> anyhow::Result<()> {
    let output = Command::new(program).args(args).stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot run {program}"))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("{program} {}: {}", args.join(" "), stderr.trim());
    }
    Ok(())
}
