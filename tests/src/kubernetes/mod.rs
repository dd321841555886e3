//! Simulated Kubernetes cluster as a CSI driver sees it: the driver's processes, nodes with their own
//! satellites, and CSI calls in the order that Kubernetes makes them.
//!
//! No Kubernetes component runs. The test makes the calls of the sidecars and kubelets. All files are in the
//! directory of the Stor cluster and are removed with it.

mod access;
mod claim;
mod daemon;
mod line_writer;
mod pod;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use hyper_util::rt::TokioIo;
use rustix::mount::{UnmountFlags, unmount};
use stor_api::calls;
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
pub use line_writer::LineWriter;
pub use pod::Pod;

use daemon::Daemon;

/// Name of the driver's binary.
pub const PROGRAM: &str = "stor-csi";
/// Maximum number of volumes on one node.
pub const MAX_VOLUMES: usize = 4;

/// A simulated Kubernetes cluster that uses a Stor cluster as one tenant.
#[derive(Debug)]
pub struct Kubernetes<'a> {
    cluster: &'a Cluster,
    tenant: String,
    dir: PathBuf,
    controller: Daemon,
    settings: Settings,
    nodes: Vec<KubeNode>,
}

/// Helm chart values for tests that do not use the defaults.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settings {
    /// `node.transports`.
    pub transports: Option<&'static str>,
    /// `topology`, and the zone that all nodes are in.
    pub zone: Option<&'static str>,
    /// `cutOffSeconds`.
    pub cut_off_seconds: Option<u32>,
    /// `node.trimInterval`.
    pub trim_interval: Option<&'static str>,
}

/// A Kubernetes node: its satellite and the driver's node plugin.
#[derive(Debug)]
pub struct KubeNode {
    /// The node's name in Stor.
    pub name: String,
    /// The state directory of the satellite.
    pub state: PathBuf,
    satellite: Daemon,
    driver: Daemon,
}

impl<'a> Kubernetes<'a> {
    /// Creates the tenant and starts the driver with `nodes` nodes.
    pub fn start(cluster: &'a Cluster, spec: &TenantSpec, nodes: usize) -> anyhow::Result<Self> {
        Self::start_with(cluster, spec, nodes, Settings::default())
    }

    /// Like [`Kubernetes::start`], with custom settings.
    pub fn start_with(
        cluster: &'a Cluster,
        spec: &TenantSpec,
        nodes: usize,
        settings: Settings,
    ) -> anyhow::Result<Self> {
        let tenant = spec.name.clone();
        // A socket path is limited to 107 characters.
        let dir = cluster.dir().join(tenant.get(..8).unwrap_or(&tenant));
        fs::create_dir_all(dir.join("log"))?;
        let client = cluster.client();
        cluster.run(client.send(calls::create_tenant(spec)))?;
        let token = TokenSpec {
            name: tenant.clone(),
            role: TokenRole::Tenant,
            days: None,
            tenant: Some(tenant.clone()),
            nonce: None,
            networks: Vec::new(),
        };
        let token = cluster.run(client.create_token(&token))?;
        let (token_file, join) = (dir.join("token"), dir.join("join"));
        fs::write(&token_file, &token.token)?;
        fs::write(
            &join,
            cluster.run(client.send(calls::tenant_join_token(&tenant)))?.token,
        )?;
        let mut arguments = vec!["controller".to_owned()];
        for name in cluster.controllers() {
            arguments.extend([
                "--url".to_owned(),
                format!("https://127.0.0.1:{}", cluster.port(name)?),
            ]);
        }
        arguments.extend(flag_args(&[
            ("--token-file", &token_file.display()),
            ("--tenant", &tenant),
            ("--endpoint", &format!("unix://{}", dir.join("c.sock").display())),
        ]));
        arguments.extend(flag_args(&[("--max-volumes", &MAX_VOLUMES)]));
        if settings.zone.is_some() {
            arguments.push("--topology".to_owned());
        }
        if let Some(seconds) = settings.cut_off_seconds {
            arguments.extend(flag_args(&[("--cut-off-seconds", &seconds)]));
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
        arguments.extend(flag_args(&[
            ("--node", &machine),
            ("--state-dir", &state.display()),
            ("--device-dir", &self.dir.join(format!("dev{number}")).display()),
            ("--join-token-file", &join.display()),
        ]));
        if let Some(transports) = self.settings.transports {
            arguments.extend(flag_args(&[("--transports", &transports)]));
        }
        let log = |component: &str| self.dir.join("log").join(format!("{component}{number}.log"));
        let satellite = Daemon::start(
            &self.cluster.program("stor-satellite"),
            arguments,
            log("satellite"),
        )?;
        self.cluster.wait_node(&name, NodeState::Online)?;
        let mut arguments = vec!["node".to_owned()];
        arguments.extend(flag_args(&[
            ("--satellite", &state.join("local.sock").display()),
            (
                "--endpoint",
                &format!("unix://{}", self.dir.join(format!("n{number}.sock")).display()),
            ),
            ("--unmount-seconds", &2),
            ("--max-volumes", &MAX_VOLUMES),
        ]));
        if let Some(interval) = self.settings.trim_interval {
            arguments.extend(flag_args(&[("--trim-interval", &interval)]));
        }
        if let Some(zone) = self.settings.zone {
            arguments.extend(flag_args(&[("--zone", &zone)]));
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

    /// Waits until every driver process responds to `Probe`.
    pub fn ready(&self) -> anyhow::Result<()> {
        let sockets =
            std::iter::once("c.sock".to_owned()).chain((1..=self.nodes.len()).map(|n| format!("n{n}.sock")));
        for socket in sockets {
            let mut client = IdentityClient::new(self.channel(&socket));
            wait::that(wait::LONG, &format!("{socket} is ready"), || {
                let response = self.cluster.run(client.probe(stor_proto::csi::ProbeRequest {}));
                Ok(response.map(drop).map_err(|status| status.to_string()))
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
        // A channel must be created inside a runtime.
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

    /// Returns a node by its zero-based index.
    pub fn node(&self, number: usize) -> anyhow::Result<&KubeNode> {
        self.nodes
            .get(number)
            .with_context(|| format!("node {number} not found"))
    }

    /// Returns a client for the controller service, which the sidecars call.
    pub fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.channel("c.sock"))
    }

    /// Returns a client for the group controller service, which the snapshot sidecar calls.
    pub fn groups(&self) -> GroupControllerClient<Channel> {
        GroupControllerClient::new(self.channel("c.sock"))
    }

    /// Returns a client for the snapshot metadata service, which backup tools call.
    pub fn metadata(&self) -> SnapshotMetadataClient<Channel> {
        SnapshotMetadataClient::new(self.channel("c.sock"))
    }

    /// Returns a client for the identity service of a node plugin, or of the controller plugin if `node` is
    /// `None`.
    pub fn identity(&self, node: Option<usize>) -> IdentityClient<Channel> {
        let socket = node.map_or_else(|| "c.sock".to_owned(), |number| format!("n{}.sock", number + 1));
        IdentityClient::new(self.channel(&socket))
    }

    /// Returns a client for the node service, which a kubelet calls.
    pub fn kubelet(&self, node: usize) -> anyhow::Result<NodeClient<Channel>> {
        self.node(node)?;
        Ok(NodeClient::new(self.channel(&format!("n{}.sock", node + 1))))
    }

    /// Kills and restarts the driver's controller plugin.
    pub fn restart_controller(&self) -> anyhow::Result<()> {
        self.controller.kill()?;
        self.controller.run()
    }

    /// Kills and restarts the driver's plugin on a node.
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

    /// Kills a node's satellite. Its engines keep running.
    pub fn kill_satellite(&self, node: usize) -> anyhow::Result<()> {
        self.node(node)?.satellite.kill()
    }

    /// Returns the process id of a node's satellite.
    pub fn satellite(&self, node: usize) -> anyhow::Result<i32> {
        self.node(node)?.satellite.pid()
    }

    /// Starts a node's satellite again, and waits until it has taken over the FUSE connections.
    pub fn start_satellite(&self, node: usize) -> anyhow::Result<()> {
        let satellite = &self.node(node)?.satellite;
        satellite.run()?;
        // The engine is the only holder of a FUSE connection until it passes the connection to the new
        // satellite. The kernel holds the other device types.
        let holds = |pid: i32| process::has_open(pid, Path::new("/dev/fuse"));
        let pid = satellite.pid()?;
        wait::until(
            wait::LONG,
            "the satellite holds the FUSE connections again",
            || Ok(holds(pid) || !self.engines(node).into_iter().any(holds)),
        )
    }

    /// Kills all processes of a node, as a power loss would: the satellite, the driver and the engines.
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

    /// Starts a killed node again.
    pub fn start_node(&self, node: usize) -> anyhow::Result<()> {
        let found = self.node(node)?;
        found.satellite.run()?;
        found.driver.run()?;
        self.cluster.wait_node(&found.name, NodeState::Online)
    }

    /// Kills a node, removes its mounts, and starts it again.
    pub fn reboot(&self, node: usize) -> anyhow::Result<()> {
        self.kill_node(node)?;
        let mounts = fs::read_to_string("/proc/self/mounts")?;
        let kubelet = self.dir.join(format!("kubelet{}", node + 1));
        let mount_points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
        for mount_point in mount_points.filter(|mount_point| Path::new(mount_point).starts_with(&kubelet)) {
            unmount(mount_point, UnmountFlags::DETACH)?;
        }
        self.start_node(node)?;
        self.ready()
    }

    /// Returns the process ids of the engines on a node.
    pub fn engines(&self, node: usize) -> Vec<i32> {
        let state = self.dir.join(format!("w{}", node + 1));
        process::with_arguments(&state, &["engine"])
    }

    /// Kills the engines on a node. The satellite starts new ones.
    pub fn kill_engines(&self, node: usize) -> anyhow::Result<()> {
        let engines = wait::that(
            wait::LONG,
            &format!("an engine is running on node {node}"),
            || {
                Ok(match self.engines(node) {
                    none if none.is_empty() => Err("no engine is running".to_owned()),
                    engines => Ok(engines),
                })
            },
        )?;
        for pid in engines {
            process::kill(pid, &self.dir)?;
        }
        Ok(())
    }
}

fn flag_args(pairs: &[(&str, &dyn std::fmt::Display)]) -> Vec<String> {
    pairs
        .iter()
        .flat_map(|(flag, value)| [(*flag).to_owned(), value.to_string()])
        .collect()
}
