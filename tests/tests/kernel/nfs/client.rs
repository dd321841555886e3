//! A Kubernetes node in a virtual machine, whose node plugin mounts the export at `/pod`.

use anyhow::{Context as _, ensure};
use stor_proto::csi;
use stor_proto::csi::node_client::NodeClient;
use stor_proto::csi::volume_capability::access_mode::Mode;
use stor_tests::cluster::built;
use stor_tests::kubernetes::PROGRAM;
use stor_tests::vm::{Kernel, Setup, Vm};
use stor_tests::wait;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use super::Export;

const STAGING: &str = "/staging";
const POD: &str = "/pod";
/// The port that relays to the node plugin's socket.
const RELAY_PORT: u16 = 9000;

pub(super) struct Client<'a> {
    export: &'a Export<'a>,
    plugin: NodeClient<Channel>,
    pub(super) vm: Vm,
    /// Without it, the volume is published as by release 0.5.0.
    pub(super) has_key: bool,
}

impl<'a> Client<'a> {
    pub(super) fn boot(export: &'a Export<'a>, name: &str) -> anyhow::Result<Self> {
        let setup = Setup {
            kernel: Kernel::complete(),
            ..Setup::default()
        };
        let mut vm = Vm::start_on(export.network, name, &setup)?;
        vm.run(&format!(
            "cat >/usr/local/bin/workload <<'END'\n{}END
            chmod +x /usr/local/bin/workload
            mkdir {STAGING}
            socat TCP-LISTEN:{RELAY_PORT},fork UNIX-CONNECT:/run/csi.sock &>/dev/console &",
            include_str!("../../../nfs/workload.py")
        ))?;
        let endpoint =
            Endpoint::from_shared(format!("http://{}:{RELAY_PORT}", export.network.address(name)?))?;
        let cluster = export.claim.kubernetes().cluster();
        let plugin = NodeClient::new(cluster.run(async { endpoint.timeout(wait::LONG).connect_lazy() }));
        let mut client = Self {
            export,
            plugin,
            vm,
            has_key: true,
        };
        client.restart_plugin()?;
        Ok(client)
    }

    pub(super) fn restart_plugin(&mut self) -> anyhow::Result<()> {
        self.vm.run(&format!(
            "[ -e /run/csi.pid ] && kill -KILL $(</run/csi.pid) && rm /run/csi.sock
            '{}' node --endpoint /run/csi.sock --unmount-seconds 2 &>/dev/console &
            echo $! >/run/csi.pid
            until [ -S /run/csi.sock ]; do sleep 0.2; done",
            built(PROGRAM)?.display()
        ))?;
        self.call("reach the node plugin", async |mut plugin| {
            plugin
                .node_get_capabilities(csi::NodeGetCapabilitiesRequest {})
                .await
        })
        .map(drop)
    }

    fn call<T>(
        &self,
        operation: &str,
        call: impl AsyncFn(NodeClient<Channel>) -> Result<Response<T>, Status>,
    ) -> anyhow::Result<T> {
        let kubernetes = self.export.claim.kubernetes();
        let result = kubernetes.call_with_retry(operation, async || call(self.plugin.clone()).await);
        result.with_context(|| format!("console: {}", self.vm.console()))
    }

    fn stage_request(&self) -> csi::NodeStageVolumeRequest {
        let claim = self.export.claim;
        csi::NodeStageVolumeRequest {
            volume_id: claim.id().to_owned(),
            staging_target_path: STAGING.to_owned(),
            volume_capability: Some(claim.access.mode(Mode::MultiNodeMultiWriter).capability()),
            volume_context: claim.volume.volume_context.clone(),
            publish_context: [("nfsServer".to_owned(), format!("{}:2049", self.export.address()))]
                .into_iter()
                .chain(
                    self.has_key
                        .then(|| ("nfsMountKey".to_owned(), super::MOUNT_KEY.to_owned())),
                )
                .collect(),
            ..csi::NodeStageVolumeRequest::default()
        }
    }

    /// Tries once to stage the volume, and returns the error.
    pub(super) fn refusal(&mut self) -> anyhow::Result<Status> {
        let (cluster, request) = (self.export.claim.kubernetes().cluster(), self.stage_request());
        let result = cluster.run(self.plugin.node_stage_volume(request));
        self.check_unmounted()?;
        result.err().context("the volume was staged")
    }

    /// Stages the volume and publishes it.
    pub(super) fn mount(&self, readonly: bool) -> anyhow::Result<()> {
        let stage = self.stage_request();
        self.call("stage the volume", async |mut plugin| {
            plugin.node_stage_volume(stage.clone()).await
        })?;
        let publish = csi::NodePublishVolumeRequest {
            volume_id: stage.volume_id,
            staging_target_path: stage.staging_target_path,
            target_path: POD.to_owned(),
            volume_capability: stage.volume_capability,
            volume_context: stage.volume_context,
            publish_context: stage.publish_context,
            readonly,
            ..csi::NodePublishVolumeRequest::default()
        };
        self.call("publish the volume", async |mut plugin| {
            plugin.node_publish_volume(publish.clone()).await
        })
        .map(drop)
    }

    /// Unpublishes the volume and unstages it.
    pub(super) fn unmount(&mut self) -> anyhow::Result<()> {
        let volume = self.export.claim.id();
        self.call("unpublish the volume", async |mut plugin| {
            let request = csi::NodeUnpublishVolumeRequest {
                volume_id: volume.to_owned(),
                target_path: POD.to_owned(),
            };
            plugin.node_unpublish_volume(request).await
        })?;
        self.call("unstage the volume", async |mut plugin| {
            let request = csi::NodeUnstageVolumeRequest {
                volume_id: volume.to_owned(),
                staging_target_path: STAGING.to_owned(),
            };
            plugin.node_unstage_volume(request).await
        })?;
        self.check_unmounted()
    }

    fn check_unmounted(&mut self) -> anyhow::Result<()> {
        let mounts = self.vm.run("cat /proc/mounts")?;
        ensure!(!mounts.contains(" nfs"), "{mounts}");
        Ok(())
    }

    pub(super) fn stats(&self) -> anyhow::Result<csi::NodeGetVolumeStatsResponse> {
        let request = csi::NodeGetVolumeStatsRequest {
            volume_id: self.export.claim.id().to_owned(),
            volume_path: POD.to_owned(),
            staging_target_path: STAGING.to_owned(),
        };
        self.call("get the statistics", async |mut plugin| {
            plugin.node_get_volume_stats(request.clone()).await
        })
    }

    pub(super) fn bytes(&self) -> anyhow::Result<csi::VolumeUsage> {
        let mut usage = self.stats()?.usage.into_iter();
        usage
            .find(|usage| usage.unit() == csi::volume_usage::Unit::Bytes)
            .context("no usage in bytes")
    }

    /// Expands the volume on this node.
    pub(super) fn expand(&self, required_bytes: i64) -> anyhow::Result<()> {
        let stage = self.stage_request();
        let request = csi::NodeExpandVolumeRequest {
            volume_id: stage.volume_id,
            volume_path: POD.to_owned(),
            staging_target_path: stage.staging_target_path,
            volume_capability: stage.volume_capability,
            capacity_range: Some(csi::CapacityRange {
                required_bytes,
                limit_bytes: 0,
            }),
            ..csi::NodeExpandVolumeRequest::default()
        };
        self.call("expand the volume", async |mut plugin| {
            plugin.node_expand_volume(request.clone()).await
        })
        .map(drop)
    }

    /// Stops a job of `tests/nfs/workload.py`, and returns the number of its steps.
    pub(super) fn stop(&mut self, job: &str) -> anyhow::Result<usize> {
        let output = self.vm.run(&format!("workload stop {job}"))?;
        let (steps, longest) = output.trim().split_once(' ').context("the job has no result")?;
        println!("{job}: {steps} steps, of which the longest took {longest} s");
        Ok(steps.parse()?)
    }
}
