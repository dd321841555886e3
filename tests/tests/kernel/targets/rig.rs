//! A cluster with two gateways and an initiator. Each protocol has one volume and one target, which are named
//! after it.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::objects::{MemberRole, NodeKind, NodeSpec, Target, TargetState};
use stor_tests::cluster::{self, Cluster};
use stor_tests::network::DATA_PORT;
use stor_tests::secrets::Secrets;
use stor_tests::vm::{self, Kernel, Vm};
use stor_tests::volume::Volume;
use stor_tests::{skip, wait};

use super::initiator::{self, ISCSI, NVME, PROTOCOLS, Protocol};

pub(super) const GATEWAYS: [&str; 2] = ["g1", "g2"];
/// The initiator's VM.
pub(super) const HOST: &str = "host";
pub(super) const VOLUME_BYTES: u64 = 128 << 20;

/// Lists what targets have added to a gateway.
const LIST_TRACES: &str = r"shopt -s nullglob; c=/sys/kernel/config
    echo $c/target/{iscsi/iqn.*,core/iblock_*} $c/nvmet/{subsystems,ports,hosts}/* /dev/ublkb* /sys/block/nbd*/pid
    ip -o address show scope global | tail -n +2
    ss -Hlnt '( sport = 3260 or sport = 4420 )'";

pub(super) struct Rig<'a> {
    pub(super) cluster: &'a Cluster,
    /// The kernel of `g2`.
    second_kernel: Kernel,
    vms: BTreeMap<String, Vm>,
    secrets: Secrets,
}

/// Runs a test, and then searches all logs for the secrets that it has seen.
pub(super) fn with(
    second_kernel: Kernel,
    test: impl FnOnce(&mut Rig<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let missing = vm::missing_network(&Kernel::complete()).or_else(|| second_kernel.missing());
    if let Some(missing) = missing.or_else(initiator::missing_tool) {
        skip::skipped("block targets", &missing);
        return Ok(());
    }
    cluster::with_machines(|cluster| {
        let mut rig = Rig {
            cluster,
            second_kernel,
            vms: BTreeMap::new(),
            secrets: Secrets::default(),
        };
        let result = rig.set_up().and_then(|()| test(&mut rig));
        let names: Vec<_> = rig.vms.keys().cloned().collect();
        let saved = names.iter().try_for_each(|name| rig.save_logs(name));
        result.and(saved)?;
        rig.check_no_secret_leaked()
    })
}

impl Rig<'_> {
    fn set_up(&mut self) -> anyhow::Result<()> {
        // Write10.Async of libiscsi 1.19 assumes 512-byte sectors. The other volume covers the default size.
        Volume::create_with(self.cluster, ISCSI.name, VOLUME_BYTES, &["s1", "s2"], |request| {
            request.sector_size = Some(512);
        })?;
        Volume::create(self.cluster, NVME.name, VOLUME_BYTES, &["s2", "s3"])?;
        let mut host = self.cluster.boot(HOST, Kernel::complete())?;
        initiator::set_up(&mut host, &self.cluster.scratch())?;
        self.vms.insert(HOST.to_owned(), host);
        GATEWAYS.iter().try_for_each(|name| self.boot(name))
    }

    /// Creates a gateway as a storage node, so that a test can give it a pool.
    fn register(&self, gateway: &str) -> anyhow::Result<()> {
        let spec = NodeSpec {
            name: gateway.to_owned(),
            address: self.cluster.network()?.address(gateway)?,
            kind: NodeKind::Storage,
            properties: BTreeMap::new(),
            tenant: None,
        };
        self.cluster
            .run(self.cluster.client().send(calls::create_node(&spec)))?;
        self.cluster.write_token(MemberRole::Node, gateway).map(drop)
    }

    pub(super) fn vm(&mut self, name: &str) -> anyhow::Result<&mut Vm> {
        self.vms
            .get_mut(name)
            .with_context(|| format!("{name} is not running"))
    }

    pub(super) fn run(&mut self, vm: &str, script: &str) -> anyhow::Result<String> {
        self.vm(vm)?.run(script)
    }

    /// Repeats a script until it succeeds.
    pub(super) fn wait_for(&mut self, vm: &str, script: &str) -> anyhow::Result<String> {
        self.run(vm, &format!("until {script}; do sleep 0.3; done"))
    }

    pub(super) fn boot(&mut self, gateway: &str) -> anyhow::Result<()> {
        let kernel = match gateway {
            "g2" => self.second_kernel.clone(),
            _ => Kernel::complete(),
        };
        let vm = self.cluster.boot(gateway, kernel)?;
        self.vms.insert(gateway.to_owned(), vm);
        if self.cluster.run(self.cluster.client().node(gateway)).is_err() {
            self.register(gateway)?;
        }
        self.start_agent(gateway)
    }

    pub(super) fn cut_power(&mut self, gateway: &str) -> anyhow::Result<()> {
        self.save_logs(gateway)?;
        self.vms.remove(gateway);
        Ok(())
    }

    pub(super) fn start_agent(&mut self, gateway: &str) -> anyhow::Result<()> {
        let cluster = self.cluster;
        // These kernels default to nbd, because they cannot grow a ublk device.
        let uses_ublk = gateway == "g2" && self.second_kernel == Kernel::complete();
        let transports = if uses_ublk { "--transports ublk" } else { "" };
        let address = cluster.network()?.address(gateway)?;
        let options = format!("{transports} --data-listen {address}:{DATA_PORT}");
        cluster.start_agent_in(self.vm(gateway)?, gateway, &options)
    }

    pub(super) fn stop_agent(&mut self, gateway: &str, signal: &str) -> anyhow::Result<()> {
        self.run(gateway, &format!("kill -{signal} $(</run/agent.pid)"))?;
        self.wait_for(gateway, "[ ! -e /proc/$(</run/agent.pid) ]")
            .map(drop)
    }

    pub(super) fn address(&self, protocol: Protocol) -> anyhow::Result<String> {
        Ok(self
            .cluster
            .network()?
            .spare_address(usize::from(protocol == NVME)))
    }

    pub(super) fn create_at(
        &self,
        protocol: Protocol,
        address: &str,
        nodes: &[&str],
    ) -> anyhow::Result<String> {
        let Protocol { name, initiator, .. } = protocol;
        let line = format!(
            "target create {name} --volume {name} --protocol {name} --address {address}/24 --allow {initiator} \
             --node {}",
            nodes.join(" --node ")
        );
        // A node is online before it has probed its modules.
        wait::that(
            wait::LONG,
            "the gateways have reported their protocols",
            || match self.cluster.storctl_line(&line) {
                Err(error) if error.to_string().contains("has not reported") => Ok(Err(error.to_string())),
                result => result.map(Ok),
            },
        )
    }

    /// Creates both targets on `g1`.
    pub(super) fn create_targets(&mut self) -> anyhow::Result<()> {
        for protocol in PROTOCOLS {
            self.create_at(protocol, &self.address(protocol)?, &GATEWAYS)?;
            self.secret(protocol)?;
        }
        Ok(())
    }

    pub(super) fn target(&self, protocol: Protocol) -> anyhow::Result<Target> {
        Ok(self.cluster.run(self.cluster.client().target(protocol.name))?)
    }

    /// Returns the initiator's current secret, and remembers it for the search of the logs.
    pub(super) fn secret(&mut self, protocol: Protocol) -> anyhow::Result<String> {
        let json = self.cluster.storctl_line(&format!(
            "target describe {} --show-secrets -o json",
            protocol.name
        ))?;
        let json: serde_json::Value = serde_json::from_str(&json)?;
        let secret = json.pointer(&format!("/secrets/{}", protocol.initiator));
        let secret = secret
            .and_then(|secret| secret.as_str())
            .context("no secret is shown")?;
        // The kernel handles an NVMe key without its prefix.
        let key = secret
            .strip_prefix("DHHC-1:")
            .and_then(|rest| rest.split(':').nth(1));
        self.secrets
            .add(protocol.initiator, key.unwrap_or(secret).as_bytes());
        Ok(secret.to_owned())
    }

    /// Waits until `gateway` serves both targets.
    pub(super) fn wait_serving(&self, gateway: &str) -> anyhow::Result<()> {
        self.wait_targets(&format!("{gateway} serves the targets"), |target| {
            target.state == TargetState::Serving && target.gateway.as_deref() == Some(gateway)
        })
    }

    /// Waits until `gateway` has nothing left of the targets, and could take them over.
    pub(super) fn wait_standby(&mut self, gateway: &str) -> anyhow::Result<()> {
        self.wait_targets(&format!("{gateway} is the standby"), |target| {
            target.standby == [gateway]
        })?;
        self.wait_clean(gateway)
    }

    fn wait_targets(&self, what: &str, holds: impl Fn(&Target) -> bool) -> anyhow::Result<()> {
        PROTOCOLS.into_iter().try_for_each(|protocol| {
            wait::that(wait::LONG, what, || {
                Ok(match self.target(protocol) {
                    Ok(target) if holds(&target) => Ok(()),
                    other => Err(format!("{other:?}")),
                })
            })
        })
    }

    fn wait_clean(&mut self, gateway: &str) -> anyhow::Result<()> {
        wait::that(wait::LONG, &format!("{gateway} has no trace of a target"), || {
            let traces = self.run(gateway, LIST_TRACES)?;
            Ok(traces.trim().is_empty().then_some(()).ok_or(traces))
        })
    }

    /// Checks that no target exists in the catalogue or on a gateway.
    pub(super) fn check_nothing_left(&mut self) -> anyhow::Result<()> {
        let list = self.cluster.storctl_line("target list -o json")?;
        for Protocol { name, .. } in PROTOCOLS {
            ensure!(!list.contains(name), "a target remains: {list}");
            let attachments = Volume::of(self.cluster, name).get()?.attachments;
            ensure!(
                attachments.is_empty(),
                "{name} is still attached: {attachments:?}"
            );
        }
        GATEWAYS.iter().try_for_each(|gateway| self.wait_clean(gateway))
    }

    /// Deletes both targets, whether or not the initiator is connected.
    pub(super) fn delete_targets(&mut self) -> anyhow::Result<()> {
        for gateway in GATEWAYS {
            self.save_logs(gateway)?;
        }
        for Protocol { name, .. } in PROTOCOLS {
            self.check_no_secret_in(&["target list", &format!("target describe {name}")])?;
            self.cluster
                .storctl_line(&format!("target delete {name} --yes"))?;
        }
        self.check_nothing_left()
    }

    /// Adds the logs of a VM's kernel and engines to those of the cluster.
    fn save_logs(&mut self, name: &str) -> anyhow::Result<()> {
        let log = self.cluster.dir().join(format!("log/{name}-guest.log"));
        let script = format!(
            "{{ dmesg -cT; find /var/lib/stor -name '*.log' | xargs -r tail -vn +1; true; }} >>{}",
            log.display()
        );
        self.vm(name)?.resume()?;
        self.run(name, &script).map(drop)
    }

    fn check_no_secret_in(&self, commands: &[&str]) -> anyhow::Result<()> {
        commands.iter().try_for_each(|command| {
            let output = self.cluster.storctl_line(command)?
                + &self.cluster.storctl_line(&format!("{command} -o json"))?;
            self.secrets.check_not_in(command, output.as_bytes())
        })
    }

    fn check_no_secret_leaked(&self) -> anyhow::Result<()> {
        ensure!(!self.cluster.log("g1").is_empty(), "the gateway's log is missing");
        self.secrets
            .check_not_below(&self.cluster.dir().join("log"), &|_| true)?;
        self.check_no_secret_in(&["event list --limit 0", "audit list --limit 0"])
    }
}
