//! Lifecycle of a quickstart cluster. Startup proceeds step by step and polls each step until it is complete.
//! Shutdown stops devices first, then replicas, then controllers.

mod shutdown;

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::time::{Duration, Instant};

use stor_api::calls;
use stor_api::client::{Client, Error, LOCAL_SOCKET, Options, SetupError};
use stor_api::objects::{
    ControllerRole, JoinTokenSpec, MemberRole, NodeKind, NodeSpec, NodeState, PoolSpec, PoolState, TokenRole,
    TokenSpec,
};

use super::daemon::{Daemon, quoted};
use super::directory::{Layout, Record, io_failure};
use super::liveness::Liveness;
use super::process;
use super::topology::{self, POOL, Programs, Size};
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::global_options::Global;
use crate::output::{Format, Output, note};
use crate::wait::Poller;

/// Name of the admin token that is created for the user of this cluster.
const ADMIN_TOKEN_NAME: &str = "quickstart";
/// Time allowed for a controller to become ready, even on a machine that is busy compiling.
const CONTROLLER_START_TIMEOUT: Duration = Duration::from_mins(1);
/// Time allowed for a satellite to connect, including the heartbeat that a restarted leader waits for.
const NODE_CONNECT_TIMEOUT: Duration = Duration::from_mins(1);
const POOL_READY_TIMEOUT: Duration = Duration::from_secs(30);

/// A quickstart cluster: its directory, its daemons and an API client.
#[derive(Debug)]
pub(crate) struct Cluster {
    layout: Layout,
    record: Record,
    controllers: Vec<Daemon>,
    satellites: Vec<Daemon>,
    /// The API URLs for the user. The quickstart itself uses the controllers' unix sockets.
    urls: Vec<String>,
    client: Client,
    /// Volume names by id. Filled during shutdown if any volume is still in use.
    volumes: BTreeMap<String, String>,
}

impl Cluster {
    /// Chooses or loads the ports and names, and writes the start scripts and `env`. Starts no process.
    pub(crate) fn prepare(layout: Layout, size: Size, global: &Global) -> Result<Self, Failure> {
        let programs = Programs::find()?;
        let mut record = topology::complete(layout.record()?, size)?;
        let all_stopped = process::all(layout.dir()).is_empty();
        if all_stopped {
            topology::reassign_taken_ports(&mut record)?;
        }
        layout.save(&record)?;
        let controllers = topology::controllers(&layout, &programs, &record);
        let satellites = topology::satellites(&layout, &programs, &record);
        for daemon in controllers.iter().chain(&satellites) {
            daemon.write_script()?;
            if all_stopped {
                // Remove pid files left by a power failure: another daemon or start script may now get the
                // same pid.
                daemon.remove_stale_pid_file();
            }
        }
        let urls: Vec<String> = record
            .controllers
            .values()
            .map(|c| format!("https://127.0.0.1:{}", c.api))
            .collect();
        let env = format!(
            "STOR_URL={}\nSTOR_TOKEN_FILE={}\nSTOR_CA_FILE=\n",
            urls.join(","),
            quoted(&layout.admin_token().display().to_string())
        );
        let exported = format!("{env}export STOR_URL STOR_TOKEN_FILE STOR_CA_FILE\n");
        Layout::write(&layout.env(), &exported, 0o644)?;
        let timeout = global.timeout.min(Duration::from_secs(30));
        let mut sockets = Vec::new();
        for controller in &controllers {
            // The client reaches a socket with a long path through its directory, which must therefore exist.
            let dir = layout.daemon_dir(&controller.name);
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            created.map_err(|error| io_failure("create", &dir, &error))?;
            sockets.push(format!("unix:{}", dir.join(LOCAL_SOCKET).display()));
        }
        let client = Client::new(&Options {
            urls: sockets,
            token_file: None,
            ca_file: None,
            timeout,
        })?;
        Ok(Self {
            layout,
            record,
            controllers,
            satellites,
            urls,
            client,
            volumes: BTreeMap::new(),
        })
    }

    pub(crate) fn layout(&self) -> &Layout {
        &self.layout
    }

    pub(crate) fn urls(&self) -> &[String] {
        &self.urls
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn controllers(&self) -> &[Daemon] {
        &self.controllers
    }

    pub(crate) fn satellites(&self) -> &[Daemon] {
        &self.satellites
    }

    /// Returns the satellite daemon of `node`.
    pub(crate) fn satellite(&self, node: &str) -> Result<&Daemon, Failure> {
        let found = self.satellites.iter().find(|s| s.name == node);
        found.ok_or_else(|| {
            Failure::new(
                Exit::NotFound,
                format!("node {node} was not started by this quickstart"),
            )
        })
    }

    /// Returns a context for waiting like other commands do, without progress output and for at most `limit`.
    pub(crate) fn context(&self, limit: Duration) -> Context {
        Context {
            client: self.client.clone(),
            out: Output::new(Format::Json),
            token_file: None,
            deadline: Instant::now() + limit,
            timeout: limit,
            dry_run: false,
            yes: true,
            no_wait: false,
            is_confirmed: std::sync::Arc::new(true.into()),
        }
    }

    /// Starts the cluster and returns whether it is new. Not cancel-safe: the caller must stop any started
    /// daemons with [`Cluster::stop`].
    pub(crate) async fn start(&mut self, is_test: bool) -> Result<bool, Failure> {
        let new = self.record.set_up.is_empty() || self.record.only_tested;
        self.record.only_tested = new && is_test;
        note(&format!("starting controllers {}", names(&self.controllers)));
        self.start_controllers().await?;
        self.ensure_admin_token().await?;
        self.register_nodes().await?;
        note(&format!("starting satellites {}", names(&self.satellites)));
        for satellite in &self.satellites {
            satellite.start(&[]).await?;
        }
        self.wait_for_nodes().await?;
        self.create_pools().await?;
        Ok(new)
    }

    /// Starts the initialized controllers together, then the new ones in sequence, because only one
    /// controller can join at a time.
    async fn start_controllers(&self) -> Result<(), Failure> {
        let is_new = |controller: &Daemon| !topology::is_set_up(&self.layout.daemon_dir(&controller.name));
        for controller in self.controllers.iter().filter(|c| !is_new(c)) {
            controller.start(&[]).await?;
        }
        for (controller, initial_args) in self
            .controllers
            .iter()
            .zip(topology::initial_arguments(&self.layout, &self.record))
        {
            if is_new(controller) {
                if initial_args.iter().any(|argument| argument == "join") {
                    self.write_token(MemberRole::Controller, &controller.name).await?;
                }
                controller.start(&initial_args).await?;
                self.wait_for_controller(controller, true).await?;
            }
        }
        let mut missing = Vec::new();
        for controller in &self.controllers {
            if let Err(failure) = self.wait_for_controller(controller, false).await {
                missing.push((controller, failure));
            }
        }
        let ready = self.controllers.len() - missing.len();
        // A quorum is enough to continue: one damaged controller must not make the volumes unavailable.
        let has_quorum = ready * 2 > self.controllers.len();
        for (controller, failure) in missing {
            if !has_quorum {
                return Err(failure);
            }
            note(&failure.render());
            let (name, dir) = (&controller.name, self.layout.daemon_dir(&controller.name));
            note(&format!(
                "continuing without {}: the other {ready} controllers have a quorum as long as none of \
                 them fails. To replace it, run `storctl controller remove {name}`, delete {}, and restart \
                 the quickstart",
                controller.title,
                dir.display()
            ));
        }
        Ok(())
    }

    /// Waits until a controller is an online voter. A controller that the user has removed counts as ready.
    async fn wait_for_controller(&self, controller: &Daemon, is_new: bool) -> Result<(), Failure> {
        let client = self.client.with_timeout(Duration::from_secs(5));
        self.wait_for(
            controller,
            CONTROLLER_START_TIMEOUT,
            "is not ready",
            async || match client.controllers().await {
                Ok(all) => match all.iter().find(|c| c.name == controller.name) {
                    Some(found) => Ok(found.online && found.role != ControllerRole::Learner),
                    None => Ok(!is_new),
                },
                Err(Error::Unreachable { .. } | Error::TimedOut { .. } | Error::Failed(_)) => Ok(false),
                Err(other) => Err(other.into()),
            },
        )
        .await
    }

    /// Polls until `condition` returns true. Fails if `daemon` exits or `limit` elapses.
    async fn wait_for(
        &self,
        daemon: &Daemon,
        limit: Duration,
        timeout_message: &str,
        condition: impl AsyncFn() -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let mut poller = Poller::new(limit);
        let mut liveness = Liveness::default();
        loop {
            if condition().await? {
                return Ok(());
            }
            if liveness.has_exited(daemon.pid().is_some(), Instant::now()) {
                return Err(daemon.exit_failure());
            }
            if !poller.pause().await {
                let waited = crate::duration::seconds(limit);
                return Err(Failure::new(
                    Exit::TimedOut,
                    format!("{} {timeout_message} after {waited}", daemon.title),
                )
                .help(format!("see its log: {}", daemon.log().display())));
            }
        }
    }

    /// Creates a login link for the web console. It uses plain HTTP on loopback, because a browser does not trust
    /// the cluster's CA.
    ///
    /// If no controller responds, returns the address of the login form, so that the cluster keeps running.
    pub(crate) async fn console_link(&self) -> String {
        let urls: Vec<String> = self
            .urls
            .iter()
            .map(|url| url.replace("https://", "http://"))
            .collect();
        let login_form = format!("{}/ui", urls.first().map_or("", String::as_str));
        let options = Options {
            urls,
            token_file: Some(self.layout.admin_token()),
            ca_file: None,
            timeout: Duration::from_secs(10),
        };
        match Client::new(&options) {
            Ok(client) => client.console_link().await.unwrap_or(login_form),
            Err(_) => login_form,
        }
    }

    /// Creates the admin token that `env` refers to, unless a valid one exists.
    async fn ensure_admin_token(&self) -> Result<(), Failure> {
        let path = self.layout.admin_token();
        if path.exists() {
            let client = Client::new(&Options {
                urls: self.urls.clone(),
                token_file: Some(path.clone()),
                ca_file: None,
                timeout: Duration::from_secs(30),
            });
            match client {
                Ok(client) => match client.catalogue().await {
                    Ok(_) => return Ok(()),
                    // The user has deleted the token.
                    Err(Error::Unauthorized(_)) => {}
                    Err(error) => return Err(error.into()),
                },
                // The token file is corrupt.
                Err(SetupError::Token { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        // A token whose secret was not saved is useless, so replace it.
        match self.client.send(calls::delete_token(ADMIN_TOKEN_NAME)).await {
            Ok(()) | Err(Error::NotFound { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        let spec = TokenSpec {
            name: ADMIN_TOKEN_NAME.to_owned(),
            role: TokenRole::Admin,
            days: None,
            nonce: None,
            tenant: None,
            networks: Vec::new(),
        };
        let token = self.client.create_token(&spec).await?;
        Layout::write(&path, &format!("{}\n", token.token), 0o600)
    }

    async fn register_nodes(&self) -> Result<(), Failure> {
        for (name, port) in &self.record.satellites {
            if self.record.set_up.contains(name) {
                continue;
            }
            let spec = NodeSpec {
                name: name.clone(),
                address: "127.0.0.1".to_owned(),
                kind: if port.is_some() {
                    NodeKind::Storage
                } else {
                    NodeKind::Diskless
                },
                properties: BTreeMap::new(),
                tenant: None,
            };
            self.client
                .send(calls::create_node(&spec))
                .await
                .map_err(|e| Failure::from(e).with_context(&format!("node {name}")))?;
            self.write_token(MemberRole::Node, name).await?;
        }
        Ok(())
    }

    /// Creates a join token for a daemon and writes it to the file named in the daemon's arguments.
    async fn write_token(&self, role: MemberRole, name: &str) -> Result<(), Failure> {
        let spec = JoinTokenSpec {
            role,
            name: name.to_owned(),
        };
        let token = self.client.send(calls::create_join_token(&spec)).await?;
        Layout::write(&self.layout.token(name), &token.token, 0o600)
    }

    async fn wait_for_nodes(&self) -> Result<(), Failure> {
        for satellite in &self.satellites {
            self.wait_for(
                satellite,
                NODE_CONNECT_TIMEOUT,
                "is not connected",
                async || match self.client.node(&satellite.name).await {
                    // A new leader initially assumes that nodes are online. Only `last_seen` proves that a node
                    // has reported.
                    Ok(node) => Ok(node.state == NodeState::Online && node.last_seen.is_some()),
                    // The user has deleted the node, so its satellite is no longer part of the cluster.
                    Err(Error::NotFound { .. }) => Ok(true),
                    Err(error) => Err(error.into()),
                },
            )
            .await?;
        }
        Ok(())
    }

    async fn create_pools(&mut self) -> Result<(), Failure> {
        let new: Vec<(String, bool)> = self
            .record
            .satellites
            .iter()
            .filter(|(name, _)| !self.record.set_up.contains(name))
            .map(|(name, port)| (name.clone(), port.is_some()))
            .collect();
        for (name, _) in new.iter().filter(|(_, storage)| *storage) {
            let dir = self.layout.pool(name);
            std::fs::create_dir_all(&dir).map_err(|e| io_failure("create directory", &dir, &e))?;
            let spec = PoolSpec {
                name: POOL.to_owned(),
                node: name.clone(),
                dir: dir.display().to_string(),
                ..PoolSpec::default()
            };
            self.client
                .send(calls::create_pool(&spec))
                .await
                .map_err(|e| Failure::from(e).with_context(&format!("pool {POOL} on {name}")))?;
        }
        for (name, storage) in new {
            if storage {
                self.wait_for_pool(&name).await?;
            }
            self.record.set_up.push(name);
        }
        self.layout.save(&self.record)
    }

    async fn wait_for_pool(&self, node: &str) -> Result<(), Failure> {
        let satellite = self.satellite(node)?;
        self.wait_for(
            satellite,
            POOL_READY_TIMEOUT,
            "has not reported its pool",
            async || {
                let pool = self.client.pool(POOL, node).await?;
                match pool.state {
                    PoolState::Ready => Ok(true),
                    PoolState::Failed => {
                        Err(Failure::failed(format!("cannot use pool {POOL} on {node}")).detail(pool.error))
                    }
                    PoolState::Pending | PoolState::Offline => Ok(false),
                }
            },
        )
        .await
    }
}

fn names(daemons: &[Daemon]) -> String {
    daemons
        .iter()
        .map(|d| d.name.as_str())
        .collect::<Vec<_>>()
        .join(" ")
}
