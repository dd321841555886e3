//! Causes of overdue operations. Each cause has its own health code and remedy.

use stor_catalogue::volume::Volume;
use stor_proto::MIN_POOL_FREE_BYTES;
use stor_proto::satellite::{EngineState, FaultKind};
use stor_replication::ids::ReplicaId;

use super::{engine, engine_on, held_move};
use crate::observed::Observations;
use crate::observed::failures::has_failed;
use crate::placement::slow_replicas;
use crate::status::volume::{failure, user_attachments};
use crate::verdict::{Objection, is_rolled_back};
use crate::wait_clock::Operation;

/// The reason why an operation is waiting. `node` is the node with the fault; `from` is the node whose engine
/// detected it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Cause {
    Unreachable {
        from: String,
        node: String,
        address: String,
        error: String,
    },
    Stalled {
        from: String,
        node: String,
        address: String,
    },
    Slow {
        node: String,
        latency_ms: u32,
        fastest_ms: u32,
    },
    /// The replica's disk was rolled back. `all` is true if this applies to every in-sync replica.
    RolledBack {
        node: String,
        all: bool,
    },
    Unauthorized {
        from: String,
        node: String,
    },
    NoSpace {
        node: String,
        pool: String,
    },
    NodeOffline {
        node: String,
    },
    SystemError {
        node: String,
        error: String,
    },
    EngineUnresponsive {
        node: String,
    },
    ResyncDelayed {
        node: String,
        seconds: u64,
    },
    /// The replicas that would remain are not good.
    Held(Objection),
    /// Any other cause, with the reason given by the engine or the controller.
    Other(String),
}

/// Returns the causes of an operation's wait. The result is never empty.
pub(super) fn find(row: &Volume, operation: &Operation, observed: &Observations) -> Vec<Cause> {
    let of = |id: ReplicaId| of_replica(row, id, observed);
    // A slow replica delays an operation, but does not stop it.
    let in_sync_causes = || {
        row.row
            .in_sync()
            .filter_map(of)
            .filter(|cause| !matches!(cause, Cause::Slow { .. }))
    };
    let replicas = || row.row.replicas.keys().copied();
    let serving = || {
        row.row
            .owner
            .as_deref()
            .and_then(|owner| of_engine(row, owner, observed))
    };
    let causes: Vec<Cause> = match operation {
        Operation::Io(node) | Operation::Attach(node) | Operation::Detach(node) => {
            let engine_cause = of_engine(row, node, observed).or_else(serving);
            engine_cause.map_or_else(|| in_sync_causes().collect(), |cause| vec![cause])
        }
        Operation::Create => replicas().filter_map(|id| of_node(row, id, observed)).collect(),
        Operation::Resize => replicas()
            .filter_map(|id| of_growth(row, id, observed).or_else(|| of_node(row, id, observed)))
            .collect(),
        Operation::Resync(id) if slow_replicas::report(row, *id, observed).is_none() => {
            let direct: Vec<_> = of(*id)
                .or_else(serving)
                .into_iter()
                .chain(of_delay(row, *id, observed))
                .collect();
            if direct.is_empty() {
                in_sync_causes().collect()
            } else {
                direct
            }
        }
        Operation::Remove(id) => {
            let held = held_move(row, *id, observed).map(Cause::Held);
            held.into_iter()
                .chain(serving())
                .chain(in_sync_causes())
                .collect()
        }
        Operation::Resync(id) | Operation::Replica(id) => of(*id).into_iter().collect(),
    };
    if causes.is_empty() {
        return vec![Cause::Other(other_reason(row, operation, observed))];
    }
    causes
}

fn of_engine(row: &Volume, node: &str, observed: &Observations) -> Option<Cause> {
    if !observed.online(node) {
        return Some(Cause::NodeOffline {
            node: node.to_owned(),
        });
    }
    let Some(engine) = engine_on(row, node, observed) else {
        // A satellite does not start an engine that it cannot record in its state directory.
        return of_state_directory(node, observed);
    };
    let node = node.to_owned();
    if engine.unresponsive {
        return Some(Cause::EngineUnresponsive { node });
    }
    let error = engine.system_error.clone();
    if error.is_empty() {
        of_state_directory(&node, observed).filter(|_| engine.state() != EngineState::Serving)
    } else {
        Some(Cause::SystemError { node, error })
    }
}

fn of_delay(row: &Volume, id: ReplicaId, observed: &Observations) -> Option<Cause> {
    let delay = engine(row, observed)?
        .resync_delays
        .iter()
        .find(|delay| delay.replica == id.0)?;
    Some(Cause::ResyncDelayed {
        node: row.row.replicas.get(&id)?.node.clone(),
        seconds: delay.seconds,
    })
}

fn of_state_directory(node: &str, observed: &Observations) -> Option<Cause> {
    let error = observed.node(node)?.state_directory.as_ref()?.error.clone();
    (!error.is_empty()).then(|| Cause::SystemError {
        node: node.to_owned(),
        error,
    })
}

fn of_growth(row: &Volume, id: ReplicaId, observed: &Observations) -> Option<Cause> {
    let node = row.row.replicas.get(&id)?.node.clone();
    let report = observed.replica(&node, row.row.volume, id)?;
    let error = report.grow_error.clone();
    (!error.is_empty() && Some(report.size_bytes) < row.grow_to).then_some(Cause::SystemError { node, error })
}

/// Returns the cause found in the report of the replica's own node.
fn of_node(row: &Volume, id: ReplicaId, observed: &Observations) -> Option<Cause> {
    let node = row.row.replicas.get(&id)?.node.clone();
    if !observed.online(&node) {
        return Some(Cause::NodeOffline { node });
    }
    let pool = row.locations.get(&id)?.pool.clone();
    let space = observed.node(&node)?.pools.get(&pool);
    // A full pool reports an error too.
    let pool_error = space
        .filter(|space| has_failed(space))
        .map(|space| space.error.clone());
    if let Some(error) = observed
        .replica(&node, row.row.volume, id)
        .and_then(failure)
        .or(pool_error)
    {
        return Some(Cause::SystemError { node, error });
    }
    if space.is_some_and(|space| space.capacity_bytes > 0 && space.free_bytes < MIN_POOL_FREE_BYTES) {
        return Some(Cause::NoSpace { node, pool });
    }
    of_state_directory(&node, observed)
}

/// Returns the cause that the volume's engine reports for a replica, unless the replica's node has a more
/// specific one.
fn of_replica(row: &Volume, id: ReplicaId, observed: &Observations) -> Option<Cause> {
    let node = row.row.replicas.get(&id)?.node.clone();
    let local = of_node(row, id, observed);
    let fault_of = |id: ReplicaId| {
        engine(row, observed)?
            .faults
            .iter()
            .find(|fault| fault.replica == id.0)
    };
    let rolled_back = |id: ReplicaId| match fault_of(id) {
        Some(fault) => fault.kind() == FaultKind::RolledBack,
        None => is_rolled_back(row, id, observed),
    };
    if rolled_back(id) {
        return Some(Cause::RolledBack {
            node,
            all: row.row.in_sync().all(rolled_back),
        });
    }
    let explained = matches!(local, Some(Cause::NodeOffline { .. } | Cause::SystemError { .. }));
    let Some(fault) = fault_of(id).filter(|_| !explained) else {
        // An in-sync replica on a full pool blocks nothing until it rejects a write.
        let member = row.row.in_sync().any(|member| member == id);
        return local.filter(|cause| !(member && matches!(cause, Cause::NoSpace { .. })));
    };
    let (from, address) = (row.row.owner.clone()?, fault.address.clone());
    match fault.kind() {
        FaultKind::Unreachable => Some(Cause::Unreachable {
            from,
            node,
            address,
            error: fault.error.clone(),
        }),
        FaultKind::Stalled => Some(Cause::Stalled { from, node, address }),
        FaultKind::Slow => Some(Cause::Slow {
            node,
            latency_ms: fault.latency_ms,
            fastest_ms: fault.fastest_ms,
        }),
        FaultKind::Unauthorized => Some(Cause::Unauthorized { from, node }),
        FaultKind::NoSpace => Some(Cause::NoSpace {
            node,
            pool: row.locations.get(&id)?.pool.clone(),
        }),
        FaultKind::DiskFailed => Some(Cause::SystemError {
            node,
            error: "a write or flush to the disk failed".to_owned(),
        }),
        FaultKind::RolledBack | FaultKind::Unspecified => local,
    }
}

fn other_reason(row: &Volume, operation: &Operation, observed: &Observations) -> String {
    let given = match operation {
        Operation::Io(node) | Operation::Attach(node) | Operation::Detach(node) => {
            let mut attachments = user_attachments(row, observed).into_iter();
            attachments.find(|one| one.node == *node).map(|one| one.reason)
        }
        Operation::Resync(_) | Operation::Remove(_) if row.row.owner.is_none() => Some(
            "no engine has been started for the volume yet; each node runs only a few resync engines \
                 at a time"
                .to_owned(),
        ),
        Operation::Resync(_) | Operation::Remove(_) | Operation::Replica(_) => {
            engine(row, observed).map(|engine| engine.reason.clone())
        }
        Operation::Resize => {
            let small = row.row.replicas.iter().filter(|(id, member)| {
                let report = observed.replica(&member.node, row.row.volume, **id);
                report.is_none_or(|report| Some(report.size_bytes) < row.grow_to)
            });
            let nodes: Vec<&str> = small.map(|(_, member)| member.node.as_str()).collect();
            (!nodes.is_empty())
                .then(|| format!("the replica on {} has not been resized yet", nodes.join(" and ")))
        }
        Operation::Create => None,
    };
    given
        .filter(|reason| !reason.is_empty())
        .unwrap_or_else(|| "no node reports an error".to_owned())
}

impl Cause {
    pub(super) fn code(&self) -> &'static str {
        match self {
            Self::Unreachable { .. } => "REPLICA_UNREACHABLE",
            Self::Stalled { .. } => "REPLICA_STALLED",
            Self::Slow { .. } => "REPLICA_SLOW",
            Self::RolledBack { .. } => "REPLICA_ROLLED_BACK",
            Self::Unauthorized { .. } => "REPLICA_REJECTS_ENGINE",
            Self::NoSpace { .. } => "WAITING_FOR_SPACE",
            Self::NodeOffline { .. } => "WAITING_FOR_NODE",
            Self::SystemError { .. } => "SYSTEM_ERROR",
            Self::EngineUnresponsive { .. } => "ENGINE_UNRESPONSIVE",
            Self::ResyncDelayed { .. } => "RESYNC_DELAYED",
            Self::Held(_) | Self::Other(_) => "VOLUME_WAITING",
        }
    }

    /// Returns true if this cause only repeats the volume's `reason`.
    pub(super) fn repeats(&self, reason: &str) -> bool {
        matches!(self, Self::Other(text) if text == reason)
    }

    pub(super) fn describe(&self) -> String {
        match self {
            Self::Unreachable {
                from,
                node,
                address,
                error,
            } => {
                let error = if error.is_empty() { "no response" } else { error };
                format!("node {from} cannot connect to {node} at {address}: {error}")
            }
            Self::Stalled { from, node, address } => {
                format!("node {from} connects to {node} at {address}, but its requests time out")
            }
            Self::Slow {
                node,
                latency_ms,
                fastest_ms,
            } => {
                format!(
                    "writes take {latency_ms} ms on the replica on {node} and {fastest_ms} ms on the fastest one"
                )
            }
            Self::RolledBack { node, .. } => {
                format!(
                    "the replica on {node} is missing acknowledged writes: its disk was rolled back to an \
                     earlier state"
                )
            }
            Self::Unauthorized { from, node } => {
                format!("node {node} rejects the attach token of the engine on {from}")
            }
            Self::NoSpace { node, pool } => format!("pool {pool} on {node} is full"),
            Self::NodeOffline { node } => format!("node {node} is offline"),
            Self::SystemError { node, error } => format!("node {node} reports: {error}"),
            Self::EngineUnresponsive { node } => {
                format!("the engine on {node} is running but does not respond")
            }
            Self::ResyncDelayed { node, seconds } => {
                format!("the replica on {node} has failed repeatedly, so the next attempt is in {seconds} s")
            }
            Self::Held(objection) => format!("the remaining {}", objection.reason),
            Self::Other(reason) => reason.clone(),
        }
    }

    pub(super) fn remedy(&self, row: &Volume, operation: &Operation) -> String {
        let name = &row.name;
        let move_command = |node: &str| format!("storctl replica move {name} --from {node}");
        let remedy = match self {
            Self::Unreachable {
                from, node, address, ..
            } => format!(
                "open the firewall and check the route from {from} to {address}; if the address is wrong, \
                 restart the satellite on {node} with the correct --data-address"
            ),
            Self::Stalled { from, node, .. } => format!(
                "check the disk of {node}, and that the network between {from} and {node} passes full-size \
                 packets (MTU); or move the replica: {}",
                move_command(node)
            ),
            Self::Slow { node, .. } if matches!(operation, Operation::Resync(_)) => format!(
                "check the disk and the network of {node}; the replica returns when it is fast or needed, or \
                 with storctl replica resync {name}; or move it: {}",
                move_command(node)
            ),
            Self::Slow { node, .. } => format!(
                "check the disk and the network of {node}; or move the replica: {}",
                move_command(node)
            ),
            Self::RolledBack { node, all: true } => format!(
                "reconnect the up-to-date disk of {node}; or detach the volume and accept the older data: \
                 storctl volume adopt {name} --force"
            ),
            Self::RolledBack { .. } if row.row.in_sync().count() <= row.row.effective_min_in_sync() => {
                format!(
                    "allow the volume to continue without the replica, which is then rebuilt: storctl \
                     volume set {name} --min-in-sync 1"
                )
            }
            Self::RolledBack { .. } => format!(
                "the replica is rebuilt as soon as another in-sync replica is online; if none can be \
                 brought online, detach the volume and accept the older data: storctl volume adopt {name} \
                 --force"
            ),
            Self::Unauthorized { node, .. } => {
                format!(
                    "correct the clock of {node}; it must be within five minutes of the controllers' clocks"
                )
            }
            Self::NoSpace { node, .. } => format!(
                "enlarge the pool, or delete volumes or snapshots in it; or move the replica: {}",
                move_command(node)
            ),
            Self::NodeOffline { node } => {
                format!(
                    "start stor-satellite on {node}; if the node is permanently lost: storctl node lost \
                     {node}"
                )
            }
            Self::SystemError { node, .. } => format!(
                "fix the error on {node} (see its satellite log for details); the operation is then retried"
            ),
            Self::EngineUnresponsive { node } => format!(
                "on {node}, find the process with `pgrep -af {}` and kill it; the satellite starts a new \
                 engine",
                row.row.volume
            ),
            Self::ResyncDelayed { node, .. } => {
                format!("if {node} is stable again, start the resync now: storctl replica resync {name}")
            }
            Self::Held(objection) => objection.remedy.clone(),
            Self::Other(_) => {
                format!(
                    "run storctl volume describe {name}, and check the satellite logs on the volume's nodes"
                )
            }
        };
        if *operation == Operation::Resize {
            return format!("{remedy}; to cancel the resize: storctl volume resize {name} --cancel");
        }
        remedy
    }
}
