//! The node's part of `storctl node check`: tests of its prerequisites and of its data paths.
//!
//! The leader names the storage nodes to test, so no API caller can choose an address. Every test runs on its
//! own thread, because a program or a name lookup may hang, and the session must not wait for them.

mod data_path;
mod host_policy;
pub mod prerequisites;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use stor_api::objects::{CheckResult, NodeFinding};
use stor_proto::satellite::{self as proto, from_satellite};
use stor_satellite_network::peer_tls::Peers;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use self::prerequisites::Needs;

/// Time limit for all tests of a check. It covers all attempts on a data path. The leader waits a little
/// longer.
const CHECK_TIMEOUT: Duration = Duration::from_secs(7);
/// Maximum number of concurrent checks, including those with a test that hangs.
const MAX_CHECKS: usize = 4;

/// Performs the checks that the leader requests.
#[derive(Clone, Debug)]
pub struct Checker {
    peers: Peers,
    /// The `--transports` list, if given.
    allowed: Option<Vec<String>>,
    /// The transports as the satellite found them at its start. Attaches use this result.
    at_start: Vec<proto::TransportProbe>,
    /// The port of the replica server, on a storage node.
    data_port: Option<u16>,
    permits: Arc<Semaphore>,
}

impl Checker {
    /// Creates a checker that connects to other nodes with the credentials of `peers`.
    pub fn new(
        peers: Peers,
        allowed: Option<Vec<String>>,
        at_start: Vec<proto::TransportProbe>,
        data_port: Option<u16>,
    ) -> Self {
        Self {
            peers,
            allowed,
            at_start,
            data_port,
            permits: Arc::new(Semaphore::new(MAX_CHECKS)),
        }
    }

    /// Performs a check in the background and sends the response, unless the session has closed.
    pub(crate) fn spawn(&self, request: proto::CheckRequest, responses: mpsc::Sender<proto::FromSatellite>) {
        let (received, started, checker) = (SystemTime::now(), Instant::now(), self.clone());
        tokio::spawn(async move {
            let id = request.id;
            let findings = checker.check(request, started + CHECK_TIMEOUT).await;
            let since_1970 = received
                .duration_since(SystemTime::UNIX_EPOCH)
                .unwrap_or_default();
            let kind = Some(from_satellite::Kind::CheckResponse(proto::CheckResponse {
                id,
                findings: serde_json::to_vec(&findings).unwrap_or_default(),
                received_unix_ms: milliseconds(since_1970),
                duration_ms: milliseconds(started.elapsed()),
            }));
            drop(responses.send(proto::FromSatellite { kind }).await);
        });
    }

    async fn check(self, request: proto::CheckRequest, deadline: Instant) -> Vec<NodeFinding> {
        let Ok(permit) = self.permits.try_acquire_owned() else {
            let message = format!("{MAX_CHECKS} other checks are still running on the node");
            let remedy = "retry in a minute";
            return vec![NodeFinding::new(
                "satellite",
                "",
                CheckResult::Failed,
                message,
                remedy,
            )];
        };
        let permit = Arc::new(permit);
        let needs = Needs {
            devices: !request.is_storage,
            pools: request.is_storage,
            thin_pools: request.has_thin_pools,
        };
        let local = on_thread(&permit, move || {
            prerequisites::check(needs, self.allowed.as_deref(), &self.at_start)
        });
        let remedy = "check that `lvm version` and `modprobe --showconfig` return promptly on the node";
        let message = "the tests of the transports and of LVM did not finish";
        let unfinished = NodeFinding::new("satellite", "", CheckResult::Failed, message, remedy);
        let mut tests = vec![(local, unfinished)];
        if let Some(port) = self.data_port {
            let test = on_thread(&permit, move || {
                host_policy::firewalld(&port.to_string()).into_iter().collect()
            });
            tests.push((
                test,
                host_policy::firewalld_unknown("firewall-cmd did not finish"),
            ));
        }
        for target in request.targets.into_iter().take(stor_proto::MAX_CHECK_TARGETS) {
            let (peers, unfinished) = (self.peers.clone(), data_path::unfinished(&target));
            let test = on_thread(&permit, move || vec![data_path::check(&peers, &target)]);
            tests.push((test, unfinished));
        }
        let mut findings = Vec::new();
        for (test, unfinished) in tests {
            match timeout_at(deadline, test).await {
                Ok(Ok(found)) => findings.extend(found),
                Ok(Err(_)) | Err(_) => findings.push(unfinished),
            }
        }
        findings
    }
}

/// Runs a test on a new thread, which holds the check's permit until it ends.
fn on_thread(
    permit: &Arc<OwnedSemaphorePermit>,
    test: impl FnOnce() -> Vec<NodeFinding> + Send + 'static,
) -> oneshot::Receiver<Vec<NodeFinding>> {
    let (permit, (sender, receiver)) = (Arc::clone(permit), oneshot::channel());
    let thread = std::thread::Builder::new().name("check".to_owned());
    let started = thread.spawn(move || {
        let findings = test();
        drop(permit);
        // The check may have timed out.
        drop(sender.send(findings));
    });
    if let Err(error) = started {
        tracing::warn!(%error, "cannot start a thread for a node check");
    }
    receiver
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
