//! A Kubernetes cluster as a storage driver sees it: the driver's processes, nodes with satellites of their own, and calls in
//! the order in which Kubernetes makes them.
//!
//! There is no Kubernetes in it: what sidecars and kubelets ask, the test asks. Everything is in the directory of the Stor
//! cluster that it uses, and ends with that.

mod access;
mod claim;
mod daemon;
mod diary;
mod pod;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use hyper_util::rt::TokioIo;
use rustix::mount::{UnmountFlags, unmount};
use stor_api::objects::{NodeState, TenantSpec, TokenRole, TokenSpec};
use stor_proto::csi::controller_client::ControllerClient;
use stor_proto::csi::group_controller_client::GroupControllerClient;
use stor_proto::csi::identity_client::IdentityClient;
use stor_proto::csi::node_client::NodeClient;
use stor_proto::csi::snapshot_metadata_client::SnapshotMetadataClient;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};

use crate::cluster::{Cluster, built};
use crate::{process, wait};

pub use access::Access;
pub use claim::Claim;
pub use diary::Diary;
pub use pod::Pod;

use daemon::Daemon;

/// The driver's program.
pub const PROGRAM: &str = "stor-csi";
/// Volumes that a node may have.
pub const MOST_VOLUMES: usize = 4;

/// See the module.
#[derive(Debug)]
pub struct Kubernetes<'a> {
    cluster: &'a Cluster,
    tenant: String,
    dir: PathBuf,
    controller: Daemon,
    settings: Settings,
    nodes: Vec<KubeNode>,
}

/// What the chart can be told, where it is not what most tests want.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settings {
    /// `node.transports`.
    pub transports: Option<&'static str>,
    /// `topology`, and the zone that all nodes are in.
    pub zone: Option<&'static str>,
    /// `cutOffSeconds`.
    pub cut_off_seconds: Option<u32>,
}

/// A node of it: its satellite, and the node's side of the driver.
#[derive(Debug)]
pub struct KubeNode {
    /// As Stor knows it.
    pub name: String,
    /// Its satellite's directory.
    pub state: PathBuf,
    satellite: Daemon,
    driver: Daemon,
}

impl<'a> Kubernetes<'a> {
    /// Makes the tenant, and starts the driver with so many nodes.
    pub fn start(cluster: &'a Cluster, spec: &TenantSpec, nodes: usize) -> anyhow::Result<Self> {
        Self::start_with(cluster, spec, nodes, Settings::default())
    }

    /// The same with other settings.
    pub fn start_with(
        cluster: &'a Cluster,
        spec: &TenantSpec,
        nodes: usize,
        settings: Settings,
    ) -> anyhow::Result<Self> {
        let tenant = spec.name.clone();
        // Paths of sockets have 107 characters at most.
        let dir = cluster.dir().join(tenant.get(..8).unwrap_or(&tenant));
        fs::create_dir_all(dir.join("log"))?;
        let client = cluster.client();
        cluster.run(client.create_tenant(spec))?;
        let token = TokenSpec {
            name: tenant.clone(),
            role: TokenRole::Tenant,
            days: None,
            tenant: Some(tenant.clone()),
            nonce: None,
        };
        let token = cluster.run(client.create_token(&token))?;
        let (token_file, join) = (dir.join("token"), dir.join("join"));
        fs::write(&token_file, &token.token)?;
        fs::write(&join, cluster.run(client.tenant_join_token(&tenant))?.token)?;
        let mut arguments = vec!["controller".to_owned()];
        for name in cluster.controllers() {
            arguments.extend([
                "--url".to_owned(),
                format!("https://127.0.0.1:{}", cluster.port(name)?),
            ]);
        }
        arguments.extend(words(&[
            ("--token-file", &token_file.display()),
            ("--tenant", &tenant),
            ("--endpoint", &format!("unix://{}", dir.join("c.sock").display())),
        ]));
        arguments.extend(words(&[("--max-volumes", &MOST_VOLUMES)]));
        if settings.zone.is_some() {
            arguments.push("--topology".to_owned());
        }
        if let Some(seconds) = settings.cut_off_seconds {
            arguments.extend(words(&[("--cut-off-seconds", &seconds)]));
        }
        let program = built(PROGRAM)?;
        let controller = Daemon::start(&program, arguments, dir.join("log/controller.log"))?;
        let mut kubernetes = Self {
            cluster,
            tenant,
            dir,
            controller,
            settings,
            nodes: Vec::new(),
        };
        for _ in 0..nodes {
            kubernetes.add_node(&join)?;
        }
        kubernetes.ready()?;
        Ok(kubernetes)
    }

    fn add_node(&mut self, join: &Path) -> anyhow::Result<()> {
        let number = self.nodes.len() + 1;
        let machine = format!("{}.worker-{number}", self.tenant);
        let name = stor_api::name::of_machine(&machine);
        let state = self.dir.join(format!("w{number}"));
        let mut arguments = vec!["run".to_owned()];
        for controller in self.cluster.controllers() {
            let address = format!("https://127.0.0.1:{}", self.cluster.peer_port(controller)?);
            arguments.extend(["--controller".to_owned(), address]);
        }
        arguments.extend(words(&[
            ("--node", &machine),
            ("--state-dir", &state.display()),
            ("--device-dir", &self.dir.join(format!("dev{number}")).display()),
            ("--join-token-file", &join.display()),
        ]));
        if let Some(transports) = self.settings.transports {
            arguments.extend(words(&[("--transports", &transports)]));
        }
        let log = |what: &str| self.dir.join("log").join(format!("{what}{number}.log"));
        let satellite = Daemon::start(
            &self.cluster.program("stor-satellite"),
            arguments,
            log("satellite"),
        )?;
        self.cluster.wait_node(&name, NodeState::Online)?;
        let mut arguments = vec!["node".to_owned()];
        arguments.extend(words(&[
            ("--satellite", &state.join("local.sock").display()),
            (
                "--endpoint",
                &format!("unix://{}", self.dir.join(format!("n{number}.sock")).display()),
            ),
            ("--unmount-seconds", &2),
            ("--max-volumes", &MOST_VOLUMES),
        ]));
        if let Some(zone) = self.settings.zone {
            arguments.extend(words(&[("--zone", &zone)]));
        }
        let driver = Daemon::start(&built(PROGRAM)?, arguments, log("driver"))?;
        self.nodes.push(KubeNode {
            name,
            state,
            satellite,
            driver,
        });
        Ok(())
    }

    /// Waits until every part of the driver says that it is well.
    pub fn ready(&self) -> anyhow::Result<()> {
        let sockets =
            std::iter::once("c.sock".to_owned()).chain((1..=self.nodes.len()).map(|n| format!("n{n}.sock")));
        for socket in sockets {
            let mut client = IdentityClient::new(self.channel(&socket));
            wait::that(wait::LONG, &format!("{socket} is ready"), || {
                let answer = self.cluster.run(client.probe(stor_proto::csi::ProbeRequest {}));
                Ok(answer.map(drop).map_err(|status| status.to_string()))
            })?;
        }
        Ok(())
    }

    fn channel(&self, socket: &str) -> Channel {
        let path = self.dir.join(socket);
        let connector = tower::service_fn(move |_| {
            let path = path.clone();
            async move { UnixStream::connect(path).await.map(TokioIo::new) }
        });
        let endpoint = Endpoint::from_static("http://driver");
        // A channel needs a runtime to be made in.
        self.cluster
            .run(async { endpoint.connect_with_connector_lazy(connector) })
    }

    /// The Stor cluster.
    pub fn cluster(&self) -> &'a Cluster {
        self.cluster
    }

    /// The tenant's name.
    pub fn tenant(&self) -> &str {
        &self.tenant
    }

    /// The directory in which pods find their volumes.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// A node by its number, from 0.
    pub fn node(&self, number: usize) -> anyhow::Result<&KubeNode> {
        self.nodes
            .get(number)
            .with_context(|| format!("there is no node {number}"))
    }

    /// What sidecars ask.
    pub fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.channel("c.sock"))
    }

    /// What the snapshot sidecar asks about groups.
    pub fn groups(&self) -> GroupControllerClient<Channel> {
        GroupControllerClient::new(self.channel("c.sock"))
    }

    /// What backups ask about blocks of snapshots.
    pub fn metadata(&self) -> SnapshotMetadataClient<Channel> {
        SnapshotMetadataClient::new(self.channel("c.sock"))
    }

    /// Who the driver is, by the socket of its controller's side, or of a node.
    pub fn identity(&self, node: Option<usize>) -> IdentityClient<Channel> {
        let socket = node.map_or_else(|| "c.sock".to_owned(), |number| format!("n{}.sock", number + 1));
        IdentityClient::new(self.channel(&socket))
    }

    /// What a kubelet asks.
    pub fn kubelet(&self, node: usize) -> anyhow::Result<NodeClient<Channel>> {
        self.node(node)?;
        Ok(NodeClient::new(self.channel(&format!("n{}.sock", node + 1))))
    }

    /// Kills the driver's process that runs once, and starts it again.
    pub fn restart_controller(&self) -> anyhow::Result<()> {
        self.controller.kill()?;
        self.controller.run()
    }

    /// Kills the driver's process on a node, and starts it again.
    pub fn restart_driver(&self, node: usize) -> anyhow::Result<()> {
        let driver = &self.node(node)?.driver;
        driver.kill()?;
        driver.run()
    }

    /// Kills a node's satellite, and starts it again.
    pub fn restart_satellite(&self, node: usize) -> anyhow::Result<()> {
        self.kill_satellite(node)?;
        self.start_satellite(node)
    }

    /// Kills a node's satellite; its engines go on.
    pub fn kill_satellite(&self, node: usize) -> anyhow::Result<()> {
        self.node(node)?.satellite.kill()
    }

    /// The process of a node's satellite.
    pub fn satellite(&self, node: usize) -> anyhow::Result<i32> {
        self.node(node)?.satellite.pid()
    }

    /// Starts it again.
    pub fn start_satellite(&self, node: usize) -> anyhow::Result<()> {
        let satellite = &self.node(node)?.satellite;
        satellite.run()?;
        // Until its engine has given it a FUSE device's connection, the engine is the only one who holds it. Others are held by
        // the kernel.
        let holds = |pid: i32| process::has_open(pid, Path::new("/dev/fuse"));
        let pid = satellite.pid()?;
        wait::until(wait::LONG, "the satellite has the devices back", || {
            Ok(holds(pid) || !self.engines(node).into_iter().any(holds))
        })
    }

    /// Ends a node as a power cut would, so far as its processes go: satellite, driver, engines.
    pub fn kill_node(&self, node: usize) -> anyhow::Result<()> {
        let found = self.node(node)?;
        found.driver.kill()?;
        found.satellite.kill()?;
        let state = self.dir.join(format!("w{}", node + 1));
        for pid in process::all_of(&state) {
            process::kill(pid, &state)?;
        }
        Ok(())
    }

    /// Starts it again.
    pub fn start_node(&self, node: usize) -> anyhow::Result<()> {
        let found = self.node(node)?;
        found.satellite.run()?;
        found.driver.run()?;
        self.cluster.wait_node(&found.name, NodeState::Online)
    }

    /// Ends a node and starts it again: nothing is mounted any more.
    pub fn reboot(&self, node: usize) -> anyhow::Result<()> {
        self.kill_node(node)?;
        let mounts = fs::read_to_string("/proc/self/mounts")?;
        let kubelet = self.dir.join(format!("kubelet{}", node + 1));
        let places = mounts.lines().filter_map(|line| line.split(' ').nth(1));
        for place in places.filter(|place| Path::new(place).starts_with(&kubelet)) {
            unmount(place, UnmountFlags::DETACH)?;
        }
        self.start_node(node)?;
        self.ready()
    }

    /// Engines on a node.
    pub fn engines(&self, node: usize) -> Vec<i32> {
        let state = self.dir.join(format!("w{}", node + 1));
        let is_engine = |pid: &i32| {
            process::command_line(*pid)
                .split(|byte| *byte == 0)
                .any(|word| word == b"engine")
        };
        process::all_of(&state).into_iter().filter(is_engine).collect()
    }

    /// Kills a volume's engine on a node; the satellite starts another.
    pub fn kill_engines(&self, node: usize) -> anyhow::Result<()> {
        let engines = wait::that(wait::LONG, &format!("an engine runs on node {node}"), || {
            Ok(match self.engines(node) {
                none if none.is_empty() => Err("there is none".to_owned()),
                engines => Ok(engines),
            })
        })?;
        for pid in engines {
            process::kill(pid, &self.dir)?;
        }
        Ok(())
    }
}

fn words(pairs: &[(&str, &dyn std::fmt::Display)]) -> Vec<String> {
    pairs
        .iter()
        .flat_map(|(flag, value)| [(*flag).to_owned(), value.to_string()])
        .collect()
}
