//! A cluster of real processes on loopback for one test: controller `c1`, storage nodes `s1 s2 s3` and a diskless
//! node `k1`, as `storctl quickstart` makes them, with programs, ports and a directory of its own. A test that
//! needs `c2` and `c3` asks for them with [`with_three_controllers`] or [`Setup::THREE_CONTROLLERS`].
//!
//! [`Cluster::start_on_machines`] makes one on machines of its own instead, network namespaces between which the
//! network can be cut.
//!
//! Promises: however the test ends, its processes, mounts and loop devices end too (after a SIGKILL of the test
//! itself, at the start of the next one). When it failed, or `STOR_TESTS_KEEP_LOGS` is set, its logs are kept and
//! it is said where.

mod breaking;
mod machines;
mod points;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, bail, ensure};
use serde_json::json;
use stor_api::client::{Client, Error, LOCAL_SOCKET, Options};
use stor_api::objects::{Check, ControllerRole, Health, JoinTokenSpec, MemberRole, NodeState, Status};

use crate::network::Network;
use crate::ports::Ports;
use crate::{leftovers, process, wait};

pub use machines::{SECOND, machine_of};

/// The controllers of a cluster that has three. See also [`Cluster::controllers`].
pub const CONTROLLERS: [&str; 3] = ["c1", "c2", "c3"];
/// Storage nodes.
pub const STORAGE: [&str; 3] = ["s1", "s2", "s3"];
/// The diskless node.
pub const CLIENT: &str = "k1";
/// The pool of every storage node.
pub const POOL: &str = "sp01";

const DAEMONS: [&str; 3] = ["storctl", "stor-controller", "stor-satellite"];
/// The directory of other programs than those of this build, such as `target/release`.
pub const PROGRAMS: &str = "STOR_TESTS_PROGRAMS";
/// Each call of the API; calls while controllers are down are given up by the tests' own deadlines.
const CALL: Duration = Duration::from_secs(30);
/// The variable from which controllers read shortened timeouts.
const TIMEOUTS: &str = "STOR_TEST_TIMEOUTS";

/// How many controllers a cluster starts with, and their timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    controllers: &'static [&'static str],
    timeouts: Option<&'static str>,
}

impl Setup {
    /// `c1` alone. This is enough for a test that is not about controllers.
    pub const ONE_CONTROLLER: Self = Self {
        controllers: &["c1"],
        timeouts: None,
    };
    /// All of [`CONTROLLERS`].
    pub const THREE_CONTROLLERS: Self = Self {
        controllers: &CONTROLLERS,
        timeouts: None,
    };

    /// Shortens control-plane timeouts. The format is that of `STOR_TEST_TIMEOUTS`: `NAME=SECONDS,...`.
    #[must_use]
    pub const fn with_timeouts(mut self, timeouts: &'static str) -> Self {
        self.timeouts = Some(timeouts);
        self
    }

    /// The variables that the daemons of the cluster in `root` are started with.
    fn environment(self, root: &Path) -> impl Iterator<Item = (&'static str, OsString)> {
        let points = points::environment(root).map(|(name, path)| (name, path.into()));
        let timeouts = self.timeouts.map(|timeouts| (TIMEOUTS, timeouts.into()));
        points.into_iter().chain(timeouts)
    }
}

/// A running cluster. Dropping it ends its processes and removes its files.
#[derive(Debug)]
pub struct Cluster {
    setup: Setup,
    runtime: tokio::runtime::Runtime,
    client: Client,
    root: PathBuf,
    /// None when the cluster is on machines of its own.
    quickstart: Option<Child>,
    /// Of the machines, when it is.
    network: Option<Network>,
    ports: Ports,
    /// See [`Cluster::is_given_up`].
    given_up: bool,
}

/// Runs a test on a cluster of its own, with one controller.
pub fn with(test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    on(Cluster::start(Setup::ONE_CONTROLLER)?, test)
}

/// Runs a test on a cluster as users get it, with its first volume.
pub fn with_demo(test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    on(
        Cluster::start_with(&[], Setup::THREE_CONTROLLERS, |_| Ok(()))?,
        test,
    )
}

/// Runs a test on a cluster with three controllers.
pub fn with_three_controllers(test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    on(Cluster::start(Setup::THREE_CONTROLLERS)?, test)
}

/// Runs a test on a cluster of its own whose satellites can be told where to die.
pub fn with_points(test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    on(
        Cluster::start_prepared(Setup::ONE_CONTROLLER, Cluster::prepare_points)?,
        test,
    )
}

/// Runs a test on a cluster on machines of its own.
pub fn with_machines(test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    on(Cluster::start_on_machines()?, test)
}

fn on(mut cluster: Cluster, test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let done = test(&mut cluster).and_then(|()| cluster.leaves_nothing());
    if done.is_err() || std::env::var_os("STOR_TESTS_KEEP_LOGS").is_some() {
        cluster.keep_logs();
    }
    done
}

impl Cluster {
    /// Starts one and waits until it is healthy.
    pub fn start(setup: Setup) -> anyhow::Result<Self> {
        Self::start_prepared(setup, |_| Ok(()))
    }

    /// Starts one in a directory that `prepare` has put something into or under.
    pub fn start_prepared(
        setup: Setup,
        prepare: impl FnOnce(&Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        Self::start_with(&["--empty"], setup, prepare)
    }

    fn start_with(
        words: &[&str],
        setup: Setup,
        prepare: impl FnOnce(&Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        leftovers::sweep();
        let root = leftovers::new_root()?;
        match Self::start_in(root.clone(), words, setup, prepare) {
            Ok(cluster) => Ok(cluster),
            Err(error) => {
                leftovers::remove(&root);
                Err(error)
            }
        }
    }

    fn start_in(
        root: PathBuf,
        words: &[&str],
        setup: Setup,
        prepare: impl FnOnce(&Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let dir = put_programs(&root)?;
        prepare(&dir)?;
        let ports = Ports::take()?;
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
        let quickstart = start_quickstart(&root, setup, words)?;
        let mut cluster = Self {
            setup,
            runtime,
            client,
            root,
            quickstart: Some(quickstart),
            network: None,
            ports,
            given_up: false,
        };
        cluster.up()?;
        Ok(cluster)
    }

    /// Waits until every daemon is up and the cluster is healthy.
    fn up(&mut self) -> anyhow::Result<()> {
        let record = self.dir().join("quickstart.json");
        wait::until(wait::LONG, "the quickstart is ready", || {
            self.quickstart_runs()?;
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
        self.wait_healthy()
    }

    /// The controllers that the cluster started with.
    pub fn controllers(&self) -> &'static [&'static str] {
        self.setup.controllers
    }

    /// What the quickstart printed.
    pub fn said(&self) -> String {
        fs::read_to_string(self.root.join("quickstart.log")).unwrap_or_default()
    }

    /// The directory the quickstart was given.
    pub fn dir(&self) -> PathBuf {
        self.root.join("d")
    }

    /// A place for the test's own files, removed with the cluster.
    pub fn scratch(&self) -> PathBuf {
        self.root.clone()
    }

    /// A port that nobody of this cluster uses.
    pub fn spare_port(&self, index: u16) -> u16 {
        self.ports.get(12 + index % 4)
    }

    /// The port of a replica server or of a controller's API.
    pub fn port(&self, name: &str) -> anyhow::Result<u16> {
        let place = |names: [&str; 3]| names.iter().position(|known| *known == name);
        let index = match (place(CONTROLLERS), place(STORAGE)) {
            (Some(number), _) => 2 * number,
            (_, Some(number)) => 6 + number,
            _ => bail!("{name} has no port"),
        };
        Ok(self.ports.get(u16::try_from(index)?))
    }

    /// The port on which a controller listens for others.
    pub fn peer_port(&self, controller: &str) -> anyhow::Result<u16> {
        let place = CONTROLLERS.iter().position(|known| *known == controller);
        let place = place.with_context(|| format!("there is no controller {controller}"))?;
        Ok(self.ports.get(u16::try_from(2 * place + 1)?))
    }

    // ---- the API --------------------------------------------------------------------------------

    /// The API of any controller.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Asks these controllers from now on, also such as are not there yet.
    pub fn ask(&mut self, controllers: &[&str]) -> anyhow::Result<()> {
        self.client = api(&self.dir(), controllers)?;
        Ok(())
    }

    /// The API of one controller only.
    pub fn client_of(&self, controller: &str) -> anyhow::Result<Client> {
        ensure!(
            CONTROLLERS.contains(&controller),
            "there is no controller {controller}"
        );
        api(&self.dir(), &[controller])
    }

    /// The socket on which a controller takes requests without a token.
    pub fn socket(&self, controller: &str) -> PathBuf {
        socket(&self.dir(), controller)
    }

    /// Runs a call to its end.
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

    /// The cluster's state; `None` while no controller can tell.
    pub fn status(&self) -> anyhow::Result<Option<Status>> {
        match self.run(self.client.status()) {
            Ok(status) => Ok(Some(status)),
            Err(Error::Unreachable { .. } | Error::TimedOut { .. } | Error::Failed(_)) => Ok(None),
            Err(other) => Err(other.into()),
        }
    }

    /// Waits until there is nothing to report but, perhaps, that the machine's own disk is rather full: that is no
    /// fault of the cluster and would fail every test.
    pub fn wait_healthy(&self) -> anyhow::Result<()> {
        wait::that(wait::LONG, "the cluster is healthy", || {
            Ok(match self.status()? {
                None => Err("no controller answers".to_owned()),
                Some(status) if status.health == Health::Ok => Ok(()),
                Some(status) if status.checks.iter().all(|check| check.code == "POOL_FULL") => Ok(()),
                Some(status) => Err(format!("{:?}", status.checks)),
            })
        })
    }

    /// Waits for a health check with this code.
    pub fn wait_check(&self, code: &str) -> anyhow::Result<Check> {
        wait::that(wait::LONG, &format!("the status has {code}"), || {
            let checks = self.status()?.map(|status| status.checks).unwrap_or_default();
            let found = checks.iter().find(|check| check.code == code).cloned();
            Ok(found.ok_or_else(|| format!("{checks:?}")))
        })
    }

    /// Waits until a node's satellite is connected, or until it is known to be away.
    pub fn wait_node(&self, node: &str, state: NodeState) -> anyhow::Result<()> {
        wait::that(wait::LONG, &format!("node {node} is {state:?}"), || {
            Ok(match self.run(self.client.node(node)) {
                Ok(found) if found.state == state => Ok(()),
                Ok(found) => Err(format!("{:?}", found.state)),
                Err(error) => Err(error.to_string()),
            })
        })
    }

    /// The controller that leads now.
    pub fn leader(&self) -> anyhow::Result<String> {
        wait::that(wait::LONG, "a controller leads", || {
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

    /// Runs `storctl` against the cluster. Returns its exit status, what it said, and what it complained of.
    pub fn storctl(&self, args: &[&str]) -> anyhow::Result<(i32, String, String)> {
        let output = Command::new(self.root.join("bin/storctl"))
            .args(args)
            .env("STOR_URL", self.client.urls().join(","))
            .stdin(Stdio::null())
            .output()
            .context("running storctl")?;
        Ok((
            output.status.code().unwrap_or(-1),
            String::from_utf8_lossy(&output.stdout).into_owned(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        ))
    }

    /// Where a daemon finds the token it joins with.
    pub fn token_file(&self, name: &str) -> PathBuf {
        self.dir().join("run").join(format!("{name}.token"))
    }

    /// Makes a token to join with, and puts it there.
    pub fn write_token(&self, role: MemberRole, name: &str) -> anyhow::Result<PathBuf> {
        let spec = JoinTokenSpec {
            role,
            name: name.to_owned(),
        };
        let token = self.run(self.client.create_join_token(&spec))?;
        let path = self.token_file(name);
        fs::write(&path, token.token).with_context(|| format!("writing {}", path.display()))?;
        Ok(path)
    }

    /// One of the cluster's programs.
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
            // What a test has stopped could not end otherwise.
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
        timeout: CALL,
    })?)
}

fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?)
}

/// Puts the programs where the cluster runs them from, and makes its directory.
fn put_programs(root: &Path) -> anyhow::Result<PathBuf> {
    let bin = root.join("bin");
    fs::create_dir(&bin)?;
    for name in DAEMONS {
        let built = built(name)?;
        // The same file under another name: a build that runs meanwhile puts new files in their places.
        fs::hard_link(&built, bin.join(name))
            .or_else(|_| fs::copy(&built, bin.join(name)).map(drop))
            .with_context(|| format!("copying {}", built.display()))?;
    }
    let dir = root.join("d");
    fs::create_dir(&dir)?;
    Ok(dir)
}

fn start_quickstart(root: &Path, setup: Setup, words: &[&str]) -> anyhow::Result<Child> {
    let log = fs::File::create(root.join("quickstart.log"))?;
    Command::new(root.join("bin/storctl"))
        .args(["quickstart", "--dir"])
        .arg(root.join("d"))
        .args(words)
        .envs(setup.environment(root))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("starting storctl quickstart")
}

/// A program of this build: tests lie in `deps` beside them. Or one of those that [`PROGRAMS`] names.
pub fn built(name: &str) -> anyhow::Result<PathBuf> {
    if let Some(programs) = std::env::var_os(PROGRAMS) {
        let path = Path::new(&programs).join(name);
        ensure!(path.exists(), "{PROGRAMS}: there is no {}", path.display());
        return Ok(path);
    }
    let test = std::env::current_exe().context("finding the test's own program")?;
    let path = test
        .parent()
        .and_then(Path::parent)
        .context("the test's program is in no build directory")?
        .join(name);
    ensure!(
        path.exists(),
        "{} is not built: run `cargo build --workspace` first",
        path.display()
    );
    Ok(path)
}
