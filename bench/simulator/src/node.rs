//! A storage node without disks or engines. It reports every pool and replica of its desired state as ready,
//! and every engine as serving without I/O. It does not simulate deletion, detaching or snapshots.
//!
//! A change costs time only for the volumes that it names, because a thousand nodes share one thread.

use std::collections::BTreeMap;
use std::mem::take;

use anyhow::Result;
use stor_pki::TrustBundle;
use stor_proto::satellite::from_controller::Kind as Received;
use stor_proto::satellite::from_satellite::Kind as Sent;
use stor_proto::satellite::{
    ChecksumMode, Desired, Engine, EngineCounters, EngineState, EngineStatus, FromController, Hello,
    LatencyHistogram, PoolStatus, ProbeRequest, ProbeResponse, Replica, ReplicaChecksums, ReplicaCounters,
    ReplicaState, ReplicaStatus, Status, StatusDelta, TransportProbe,
};
use stor_proto::{Features, LATENCY_BOUNDS_US};

const POOL_BYTES: u64 = 16 << 40;

#[derive(Default)]
pub(crate) struct Node {
    name: String,
    /// The status without replicas and engines.
    status: Status,
    replicas: BTreeMap<(String, u32), ReplicaStatus>,
    engines: BTreeMap<String, EngineStatus>,
    /// The changes since the last report, and that report's sequence number.
    unsent: StatusDelta,
}

impl Node {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ..Self::default()
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn hello(&self) -> Hello {
        Hello {
            protocol: 1,
            node: self.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            boot_id: self.name.clone(),
            process: self.name.clone(),
            data_address: format!("{}.invalid:3371", self.name),
            transports: vec![TransportProbe {
                name: "socket".to_owned(),
                available: true,
                remedy: String::new(),
            }],
            features: Features::SUPPORTED.bits(),
            ..Hello::default()
        }
    }

    /// Applies a message, and returns whether the status must be sent.
    pub(crate) fn receive(&mut self, message: FromController) -> Result<bool> {
        match message.kind {
            Some(Received::Desired(desired)) => self.apply(&desired),
            Some(Received::DesiredDelta(delta)) => self.apply(delta.check(self.status.desired_revision)?),
            Some(Received::TrustUpdate(update)) => {
                let bundle = TrustBundle::new(update.authorities, update.cross_certificate, &update.revoked);
                self.set_status(Status {
                    trust_digest: bundle.digest(),
                    ..self.status.clone()
                });
            }
            _ => {}
        }
        let unsent = &self.unsent;
        Ok(unsent.node.is_some() || !unsent.replicas.is_empty() || !unsent.engines.is_empty())
    }

    /// Confirms every replica of the volume.
    pub(crate) fn probe(&self, request: &ProbeRequest) -> Sent {
        let key = |replica| (request.volume_id.clone(), replica);
        let replicas = self.replicas.range(key(0)..=key(u32::MAX));
        Sent::ProbeResponse(ProbeResponse {
            id: request.id,
            replicas: replicas.map(|(key, _)| key.1).collect(),
            snapshots: Vec::new(),
        })
    }

    pub(crate) fn whole_status(&mut self) -> Sent {
        self.unsent = StatusDelta::default();
        Sent::Status(Status {
            replicas: self.replicas.values().cloned().collect(),
            engines: self.engines.values().cloned().collect(),
            ..self.status.clone()
        })
    }

    pub(crate) fn status_delta(&mut self) -> Sent {
        let sequence = self.unsent.sequence + 1;
        let changes = take(&mut self.unsent);
        self.unsent.sequence = sequence;
        Sent::StatusDelta(StatusDelta { sequence, ..changes })
    }

    fn set_status(&mut self, status: Status) {
        if status != self.status {
            self.unsent.node = Some(status.clone());
            self.status = status;
        }
    }

    /// Applies a whole desired state, or the changed part of one.
    fn apply(&mut self, desired: &Desired) {
        let pools = desired.pools.iter().map(|pool| PoolStatus {
            name: pool.name.clone(),
            revision: pool.revision,
            capacity_bytes: POOL_BYTES,
            free_bytes: POOL_BYTES,
            snapshots: "reflink".to_owned(),
            filesystem: self.name.clone(),
            checked: true,
            ..PoolStatus::default()
        });
        self.set_status(Status {
            desired_revision: desired.revision,
            timeline: desired.timeline.clone(),
            pools: pools.collect(),
            ..self.status.clone()
        });
        for status in desired.replicas.iter().map(ready) {
            let key = (status.volume_id.clone(), status.replica);
            if self.replicas.get(&key) != Some(&status) {
                self.unsent.replicas.push(status.clone());
                self.replicas.insert(key, status);
            }
        }
        for status in desired.engines.iter().filter_map(serving) {
            if self.engines.get(&status.volume_id) != Some(&status) {
                self.unsent.engines.push(status.clone());
                self.engines.insert(status.volume_id.clone(), status);
            }
        }
    }
}

fn ready(replica: &Replica) -> ReplicaStatus {
    ReplicaStatus {
        volume_id: replica.volume_id.clone(),
        replica: replica.replica,
        state: ReplicaState::Ready.into(),
        allocated_bytes: 1 << 20,
        size_bytes: replica.size_bytes,
        lineage: replica.lineage.clone(),
        checksums: replica.checksums().then(|| ReplicaChecksums {
            mode: ChecksumMode::On.into(),
            ..ReplicaChecksums::default()
        }),
        ..ReplicaStatus::default()
    }
}

/// The status has the histograms of a real engine, because they are most of its size.
fn serving(engine: &Engine) -> Option<EngineStatus> {
    let volume = engine.volume.as_ref()?;
    let latency = Some(LatencyHistogram {
        buckets: vec![1000; LATENCY_BOUNDS_US.len() + 1],
        sum_us: 1 << 30,
    });
    let replicas = volume.members.iter().map(|member| ReplicaCounters {
        replica: member.replica,
        latency: latency.clone(),
        errors: 0,
    });
    let counters = EngineCounters {
        replicas: replicas.collect(),
        read_latency: latency.clone(),
        write_latency: latency.clone(),
        flush_latency: latency.clone(),
        ..EngineCounters::default()
    };
    let id = &volume.volume_id;
    Some(EngineStatus {
        volume_id: id.clone(),
        epoch: volume.epoch,
        state: EngineState::Serving.into(),
        nbd_uri: format!(
            "nbd+unix:///{}?socket=/simulated/engines/{id}/nbd.sock",
            volume.name
        ),
        transport: engine.transport.clone(),
        secondaries_revision: volume.revision,
        desired_attachment: engine.attachment,
        counters: Some(counters),
        supports_checksums: true,
        ..EngineStatus::default()
    })
}
