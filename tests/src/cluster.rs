//! Test cluster of real processes on the loopback interface. It has controller `c1`, storage nodes `s1 s2 s3`
//! and diskless node `k1`, as created by `storctl quickstart`. Each test gets private binaries, ports and a
//! directory. A test that needs `c2` and `c3` uses [`with_three_controllers`] or
//! [`Setup::THREE_CONTROLLERS`].
//!
//! [`Cluster::start_on_machines`] instead starts the cluster on simulated machines: network namespaces that
//! can be partitioned.
//!
//! Guarantees: the cluster's processes, mounts and loop devices are removed however the test ends. If the
//! test itself gets SIGKILL, the next test removes them when it starts. If the test fails or
//! `STOR_TESTS_KEEP_LOGS` is set, the logs are kept and their location is printed.

mod checksums;
mod failpoints;
mod faults;
mod machines;
mod storctl;
mod vms;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, bail, ensure};
use serde_json::json;
use stor_api::calls;
use stor_api::client::{Client, Error, LOCAL_SOCKET, Options};
use stor_api::objects::{
    Check, ControllerRole, Health, JoinTokenSpec, MemberRole, NodeState, Severity, Status,
};

use crate::network::Network;
use crate::ports::Ports;
use crate::{leftovers, process, wait};

pub use machines::{SECOND_CLIENT, machine_of};

/// The controllers of a cluster with three controllers. See also [`Cluster::controllers`].
pub const CONTROLLERS: [&str; 3] = ["c1", "c2", "c3"];
/// Storage nodes.
pub const STORAGE: [&str; 3] = ["s1", "s2", "s3"];
/// The diskless node.
pub const CLIENT: &str = "k1";
/// The pool of every storage node.
pub const POOL: &str = "sp01";

const DAEMONS: [&str; 3] = ["storctl", "stor-controller", "stor-satellite"];
/// Environment variable that names a directory with binaries to test instead of this build's, such as
/// `target/release`.
pub const BINARIES_VAR: &str = "STOR_TESTS_PROGRAMS";
/// Timeout of one API call. While controllers are down, the tests' own deadlines limit the retries.
const API_TIMEOUT: Duration = Duration::from_secs(30);
/// The variable from which controllers read shortened timeouts.
const TIMEOUTS_VAR: &str = "STOR_TEST_TIMEOUTS";

/// How many controllers a cluster starts with, and their timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    controllers: &'static [&'static str],
    timeouts: Option<&'static str>,
    has_host_names: bool,
}

impl Setup {
    /// `c1` alone. This is enough for a test that is not about controllers.
    pub const ONE_CONTROLLER: Self = Self {
        controllers: &["c1"],
        timeouts: None,
        has_host_names: false,
    };
    /// All of [`CONTROLLERS`].
    pub const THREE_CONTROLLERS: Self = Self {
        controllers: &CONTROLLERS,
        timeouts: None,
        has_host_names: false,
    };

    const WITHOUT_TRASH: Self = Self::ONE_CONTROLLER.with_timeouts("default-trash=0");

    /// Shortens control-plane timeouts. The format is that of `STOR_TEST_TIMEOUTS`: `NAME=SECONDS,...`.
    #[must_use]
    pub const fn with_timeouts(mut self, timeouts: &'static str) -> Self {
        self.timeouts = Some(timeouts);
        self
    }

    /// Lets the storage nodes on simulated machines announce host names, which [`Cluster::set_dns`] controls. The
    /// mounts of the daemons are then invisible to the test.
    #[must_use]
    pub const fn with_host_names(mut self) -> Self {
        self.has_host_names = true;
        self
    }

    /// Returns the environment variables for the daemons of the cluster in `root`.
    fn environment(self, root: &Path) -> impl Iterator<Item = (&'static str, OsString)> {
        let failpoints = failpoints::environment(root).map(|(name, path)| (name, path.into()));
        let timeouts = self.timeouts.map(|timeouts| (TIMEOUTS_VAR, timeouts.into()));
        // The default is one thread on a small machine, which would leave several untested.
        let threads = ("STOR_DATA_THREADS", OsString::from("3"));
        failpoints.into_iter().chain(timeouts).chain([threads])
    }
}

/// A running cluster. Dropping it stops its processes and removes its files.
#[derive(Debug)]
pub struct Cluster {
    setup: Setup,
    runtime: tokio::runtime::Runtime,
    client: Client,
    root: PathBuf,
    /// The quickstart process. `None` if the cluster runs on simulated machines.
    quickstart: Option<Child>,
    /// The network between the simulated machines, if the cluster runs on them.
    network: Option<Network>,
    ports: Ports,
    /// See [`Cluster::skip_orphan_check`].
    skips_orphan_check: bool,
}

/// Runs a test on a new cluster with one controller.
pub fn with(test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    run_test(Cluster::start(Setup::ONE_CONTROLLER)?, test)
}

/// Runs a test on the quickstart cluster as users get it, including the demo volume.
pub fn with_demo(test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    run_test(
        Cluster::start_with(&[], Setup::THREE_CONTROLLERS, |_| Ok(()))?,
        test,
    )
}

/// Runs a test on a cluster with three controllers.
pub fn with_three_controllers(test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    run_test(Cluster::start(Setup::THREE_CONTROLLERS)?, test)
}

/// Runs a test on a cluster without the default trash, where a deletion removes the data at once.
pub fn without_trash(test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    run_test(Cluster::start(Setup::WITHOUT_TRASH)?, test)
}

/// Like [`without_trash`], with failpoints enabled in the satellites.
pub fn with_failpoints(test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    run_test(
        Cluster::start_prepared(Setup::WITHOUT_TRASH, Cluster::enable_failpoints)?,
        test,
    )
}

/// Runs a test on a cluster that starts with the binaries in `programs`.
pub fn with_programs(
    setup: Setup,
    programs: &Path,
    test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let install = |dir: &Path| replace_binaries(&dir.with_file_name("bin"), |name| Ok(programs.join(name)));
    with_prepared(setup, install, test)
}

/// Runs a test on a cluster that starts after `prepare` has set up its directory.
pub fn with_prepared(
    setup: Setup,
    prepare: impl FnOnce(&Path) -> anyhow::Result<()>,
    test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    run_test(Cluster::start_prepared(setup, prepare)?, test)
}

/// Runs a test on a new cluster on simulated machines.
pub fn with_machines(test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    with_machines_and_disks(machines::DISK_BYTES, test)
}

/// Like [`with_machines`], with a disk of `disk_bytes` in each storage node.
pub fn with_machines_and_disks(
    disk_bytes: u64,
    test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let prepare = |dir: &Path| machines::create_disks(dir, disk_bytes);
    run_test(
        Cluster::start_on_machines(Setup::THREE_CONTROLLERS, prepare)?,
        test,
    )
}

/// Like [`with_machines`], with [`Setup::with_host_names`].
pub fn with_named_machines(test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let prepare = |dir: &Path| machines::create_disks(dir, machines::DISK_BYTES);
    let setup = Setup::THREE_CONTROLLERS.with_host_names();
    run_test(Cluster::start_on_machines(setup, prepare)?, test)
}

fn run_test(
    mut cluster: Cluster,
    test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let result = test(&mut cluster)
        .and_then(|()| cluster.check_no_orphans())
        .and_then(|()| cluster.check_no_checksum_errors());
    if result.is_err() || std::env::var_os("STOR_TESTS_KEEP_LOGS").is_some() {
        cluster.keep_logs();
    }
    result
}

impl Cluster {
    /// Starts a cluster and waits until it is healthy.
    pub fn start(setup: Setup) -> anyhow::Result<Self> {
        Self::start_prepared(setup, |_| Ok(()))
    }

    /// Starts a cluster after `prepare` has set up its directory.
    pub fn start_prepared(
        setup: Setup,
        prepare: impl FnOnce(&Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        Self::start_with(&["--empty"], setup, prepare)
    }

    fn start_with(
        args: &[&str],
        setup: Setup,
        prepare: impl FnOnce(&Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        leftovers::sweep();
        let root = leftovers::new_root()?;
        match Self::start_in(root.clone(), args, setup, prepare) {
            Ok(cluster) => Ok(cluster),
            Err(error) => {
                leftovers::remove(&root);
                Err(error)
            }
        }
    }

    fn start_in(
        root: PathBuf,
        args: &[&str],
        setup: Setup,
        prepare: impl FnOnce(&Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let dir = install_binaries(&root)?;
        prepare(&dir)?;
        let ports = Ports::reserve()?;
        let controllers = setup.controllers.iter().copied().zip((0..).step_by(2));
        let controllers: BTreeMap<_, _> = controllers
            .map(|(name, port)| {
                (
                    name,
                    json!({ "api": ports.get(port), "peer": ports.get(port + 1) }),
                )
            })
            .collect();
        let record = json!({
            "version": 1,
            "controllers": controllers,
            "satellites": { "s1": ports.get(6), "s2": ports.get(7), "s3": ports.get(8), "k1": null },
            "set_up": [],
        });
        fs::write(dir.join("quickstart.json"), record.to_string())?;
        let (client, runtime) = (api(&dir, setup.controllers)?, runtime()?);
        let quickstart = start_quickstart(&root, setup, args)?;
        let mut cluster = Self {
            setup,
            runtime,
            client,
            root,
            quickstart: Some(quickstart),
            network: None,
            ports,
            skips_orphan_check: false,
        };
        cluster.wait_ready()?;
        Ok(cluster)
    }

    /// Waits until every daemon is running and the cluster is healthy.
    fn wait_ready(&mut self) -> anyhow::Result<()> {
        let record = self.dir().join("quickstart.json");
        wait::until(wait::LONG, "the quickstart is ready", || {
            self.ensure_quickstart_running()?;
            let text = fs::read_to_string(&record).unwrap_or_default();
            let set_up = serde_json::from_str::<serde_json::Value>(&text)
                .ok()
                .and_then(|value| {
                    value
                        .pointer("/set_up")
                        .and_then(|list| list.as_array().map(Vec::len))
                });
            Ok(set_up == Some(STORAGE.len() + 1))
        })?;
        self.wait_healthy()?;
        // A pool that its node has not reported yet is healthy, but gets no replicas.
        wait::until(wait::LONG, "every pool is reported", || {
            let pools = STORAGE.map(|node| self.run(self.client.pool(POOL, node)));
            Ok(pools
                .iter()
                .flatten()
                .all(|pool| pool.state != stor_api::objects::PoolState::Pending))
        })
    }

    /// The controllers that the cluster started with.
    pub fn controllers(&self) -> &'static [&'static str] {
        self.setup.controllers
    }

    /// Returns the output of the quickstart.
    pub fn quickstart_output(&self) -> String {
        fs::read_to_string(self.root.join("quickstart.log")).unwrap_or_default()
    }

    /// Returns the quickstart's directory.
    pub fn dir(&self) -> PathBuf {
        self.root.join("d")
    }

    /// Returns a directory for the test's own files. It is removed with the cluster.
    pub fn scratch(&self) -> PathBuf {
        self.root.clone()
    }

    /// Returns a reserved port that the cluster does not use.
    pub fn spare_port(&self, index: u16) -> u16 {
        self.ports.get(12 + index % 4)
    }

    /// The port of a replica server or of a controller's API.
    pub fn port(&self, name: &str) -> anyhow::Result<u16> {
        let index_in = |names: [&str; 3]| names.iter().position(|known| *known == name);
        let index = match (index_in(CONTROLLERS), index_in(STORAGE)) {
            (Some(number), _) => 2 * number,
            (_, Some(number)) => 6 + number,
            _ => bail!("{name} has no port"),
        };
        Ok(self.ports.get(u16::try_from(index)?))
    }

    /// The port on which a controller accepts connections from its peers.
    pub fn peer_port(&self, controller: &str) -> anyhow::Result<u16> {
        let index = CONTROLLERS.iter().position(|known| *known == controller);
        let index = index.with_context(|| format!("controller {controller} not found"))?;
        Ok(self.ports.get(u16::try_from(2 * index + 1)?))
    }

    // ---- the API --------------------------------------------------------------------------------

    /// Returns an API client that uses any of the controllers.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Points the client at these controllers. They do not have to exist yet.
    pub fn use_controllers(&mut self, controllers: &[&str]) -> anyhow::Result<()> {
        self.client = api(&self.dir(), controllers)?;
        Ok(())
    }

    /// Returns an API client that uses only one controller.
    pub fn client_of(&self, controller: &str) -> anyhow::Result<Client> {
        ensure!(
            CONTROLLERS.contains(&controller),
            "controller {controller} not found"
        );
        api(&self.dir(), &[controller])
    }

    /// Returns the socket on which a controller accepts requests without a token.
    pub fn socket(&self, controller: &str) -> PathBuf {
        socket(&self.dir(), controller)
    }

    /// Blocks until a call completes.
    pub fn run<T>(&self, call: impl Future<Output = T>) -> T {
        self.runtime.block_on(call)
    }

    /// Runs a call in the background.
    pub fn spawn<T: Send + 'static>(
        &self,
        call: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        self.runtime.spawn(call)
    }

    /// Returns the cluster status, or `None` if no controller can provide it.
    pub fn status(&self) -> anyhow::Result<Option<Status>> {
        match self.run(self.client.status()) {
            Ok(status) => Ok(Some(status)),
            Err(Error::Unreachable { .. } | Error::TimedOut { .. } | Error::Failed(_)) => Ok(None),
            Err(other) => Err(other.into()),
        }
    }

    /// Waits until the cluster is healthy. `POOL_FULL` is ignored, because a nearly full disk on the test
    /// machine is not a fault of the cluster and would fail every test.
    pub fn wait_healthy(&self) -> anyhow::Result<()> {
        let is_harmless = |check: &Check| check.code == "POOL_FULL" || check.severity == Severity::Info;
        wait::that(wait::LONG, "the cluster is healthy", || {
            Ok(match self.status()? {
                None => Err("no controller responds".to_owned()),
                Some(status) if status.health == Health::Ok => Ok(()),
                Some(status) if status.checks.iter().all(is_harmless) => Ok(()),
                Some(status) => Err(format!("{:?}", status.checks)),
            })
        })
    }

    /// Waits for a health check with this code.
    pub fn wait_check(&self, code: &str) -> anyhow::Result<Check> {
        wait::that(wait::LONG, &format!("the status has {code}"), || {
            let checks = self.status()?.map_or_default(|status| status.checks);
            let found = checks.iter().find(|check| check.code == code).cloned();
            Ok(found.ok_or_else(|| format!("{checks:?}")))
        })
    }

    /// Waits until a node has the given state.
    pub fn wait_node(&self, node: &str, state: NodeState) -> anyhow::Result<()> {
        wait::that(wait::LONG, &format!("node {node} is {state:?}"), || {
            Ok(match self.run(self.client.node(node)) {
                Ok(found) if found.state == state => Ok(()),
                Ok(found) => Err(format!("{:?}", found.state)),
                Err(error) => Err(error.to_string()),
            })
        })
    }

    /// Waits for a leader and returns its name.
    pub fn leader(&self) -> anyhow::Result<String> {
        wait::that(wait::LONG, "a leader is elected", || {
            Ok(match self.run(self.client.controllers()) {
                Ok(all) => all
                    .iter()
                    .find(|c| c.role == ControllerRole::Leader)
                    .map(|c| c.name.clone())
                    .ok_or_else(|| format!("{all:?}")),
                Err(error) => Err(error.to_string()),
            })
        })
    }

    /// Returns the path of a daemon's join token file.
    pub fn token_file(&self, name: &str) -> PathBuf {
        self.dir().join("run").join(format!("{name}.token"))
    }

    /// Creates a join token and writes it to the daemon's token file.
    pub fn write_token(&self, role: MemberRole, name: &str) -> anyhow::Result<PathBuf> {
        let spec = JoinTokenSpec {
            role,
            name: name.to_owned(),
        };
        let token = self.run(self.client.send(calls::create_join_token(&spec)))?;
        let path = self.token_file(name);
        fs::write(&path, token.token).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(path)
    }

    /// Replaces the cluster's binaries with this build's, as a package does. Running processes are not affected.
    pub fn install_this_build(&self) -> anyhow::Result<()> {
        replace_binaries(&self.root.join("bin"), built)
    }

    /// Like [`Self::install_this_build`], with the binaries in `programs`.
    pub fn install(&self, programs: &Path) -> anyhow::Result<()> {
        replace_binaries(&self.root.join("bin"), |name| Ok(programs.join(name)))
    }

    /// Returns the path of one of the cluster's binaries.
    pub fn program(&self, name: &str) -> PathBuf {
        self.root.join("bin").join(name)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if thread::panicking() {
            self.keep_logs();
        }
        for pid in process::all_of(&self.root) {
            // A process that the test has stopped cannot exit until it is resumed.
            _ = process::resume(pid, &self.root);
        }
        self.interrupt();
        leftovers::remove(&self.root);
    }
}

fn socket(dir: &Path, controller: &str) -> PathBuf {
    dir.join(controller).join(LOCAL_SOCKET)
}

fn api(dir: &Path, controllers: &[&str]) -> anyhow::Result<Client> {
    Ok(Client::new(&Options {
        urls: controllers
            .iter()
            .map(|name| format!("unix:{}", socket(dir, name).display()))
            .collect(),
        token_file: None,
        ca_file: None,
        timeout: API_TIMEOUT,
    })?)
}

fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?)
}

/// Installs the binaries under `root` and creates the cluster directory.
fn install_binaries(root: &Path) -> anyhow::Result<PathBuf> {
    let bin = root.join("bin");
    fs::create_dir(&bin)?;
    replace_binaries(&bin, built)?;
    let dir = root.join("d");
    fs::create_dir(&dir)?;
    Ok(dir)
}

fn replace_binaries(bin: &Path, source: impl Fn(&str) -> anyhow::Result<PathBuf>) -> anyhow::Result<()> {
    for name in DAEMONS {
        let (source, new) = (source(name)?, bin.join(format!("{name}.new")));
        // A rename onto another link to the same file leaves both, and a copy would then overwrite that file.
        _ = fs::remove_file(&new);
        // A hard link is safe, because a concurrent build replaces its output files instead of modifying
        // them.
        fs::hard_link(&source, &new)
            .or_else(|_| fs::copy(&source, &new).map(drop))
            .with_context(|| format!("cannot copy {}", source.display()))?;
        fs::rename(new, bin.join(name))?;
    }
    Ok(())
}

fn start_quickstart(root: &Path, setup: Setup, args: &[&str]) -> anyhow::Result<Child> {
    let log = fs::File::create(root.join("quickstart.log"))?;
    Command::new(root.join("bin/storctl"))
        .args(["quickstart", "--dir"])
        .arg(root.join("d"))
        .args(args)
        .envs(setup.environment(root))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("cannot start storctl quickstart")
}

/// Returns the path of a binary of this build, or of one in the directory that [`BINARIES_VAR`] names.
pub fn built(name: &str) -> anyhow::Result<PathBuf> {
    if let Some(programs) = std::env::var_os(BINARIES_VAR) {
        let path = Path::new(&programs).join(name);
        ensure!(path.exists(), "{BINARIES_VAR}: {} not found", path.display());
        return Ok(path);
    }
    let path = stor_test_support::build::directory()?.join(name);
    ensure!(
        path.exists(),
        "{} is not built: run `cargo build --workspace` first",
        path.display()
    );
    Ok(path)
}
