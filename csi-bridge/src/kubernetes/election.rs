//! Leader election among the controller pods, with a Lease in their namespace.
//!
//! A candidate takes a Lease that it has seen unchanged for the Lease's duration, so clocks need not agree. A
//! paused process can still act once after its term, so the leader's writes need their own preconditions.
//!
//! Only a pod that reaches Stor takes or renews the Lease. The renewals of another pod therefore tell a pod that
//! it alone has lost Stor. It then terminates its sidecars, which hold Leases of their own. They wait in
//! `Probe` after their restart. If no pod reaches Stor, there is no leader and nothing restarts.

use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::identity::Health;

/// NFS clients wait for the election if the leader dies with their server, and then about 15 s for a new server.
const LEASE_SECONDS: i32 = 8;
/// Time for which the leader may act after it has started a successful renewal.
const TERM: Duration = Duration::from_secs(6);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);
const CONTACT_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum age of a leader's last answer from Stor. A request spends up to 10 s on a controller that hangs.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time without Stor before a pod disconnects its sidecars. If all pods have lost Stor, renewals end earlier.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which another pod must have led by then, because pods do not notice Stor's return at the same moment.
const MIN_OTHER_TENURE: Duration = Duration::from_secs(10);

/// This process's part in an election.
pub(crate) struct Election {
    leases: Api<Lease>,
    name: String,
    term_end: watch::Sender<Instant>,
    last_answer: watch::Sender<Option<Instant>>,
    /// Notified once for each outage in which this pod has lost Stor and another pod has not.
    pub(crate) cut_off: Notify,
}

impl Election {
    pub(crate) fn new(client: Client, driver: &str) -> Self {
        Self {
            leases: Api::default_namespaced(client),
            name: format!("controller-{}", driver.to_lowercase()),
            term_end: watch::Sender::new(Instant::now()),
            last_answer: watch::Sender::default(),
            cut_off: Notify::new(),
        }
    }

    pub(crate) fn is_leader(&self) -> bool {
        Instant::now() < *self.term_end.borrow()
    }

    #[cfg(test)]
    pub(crate) fn assume_leadership(&self) {
        self.term_end
            .send_replace(Instant::now() + Duration::from_hours(1));
    }

    /// Checks the contact with Stor as `Probe` does, for as long as the process runs. Cancel-safe.
    pub(super) async fn watch_contact(&self, stor: &impl Health) -> Infallible {
        loop {
            if stor.check().await.is_ok() {
                self.last_answer.send_replace(Some(Instant::now()));
            }
            sleep(CONTACT_INTERVAL).await;
        }
    }

    /// Acquires and renews the Lease for as long as the process runs. Cancel-safe.
    pub(super) async fn run(&self) -> Infallible {
        let pod = std::env::var("HOSTNAME").unwrap_or_default();
        let identity = format!("{pod}_{}", Timestamp::now().as_nanosecond());
        let mut candidate = Candidate::new(identity, Instant::now());
        loop {
            let (started, lease) = (Instant::now(), &self.name);
            match timeout(RENEWAL_TIMEOUT, self.renew(&mut candidate)).await {
                Ok(Ok(true)) => {
                    if self.term_end.send_replace(started + TERM) <= started {
                        tracing::info!(lease, "became the leader");
                    }
                }
                Ok(Ok(false)) => {}
                Ok(Err(error)) if super::is_outdated(&error) => {}
                Ok(Err(error)) => tracing::warn!(lease, %error, "cannot take part in the leader election"),
                Err(_) => tracing::warn!(lease, "the Kubernetes API does not respond"),
            }
            sleep(RENEWAL_INTERVAL).await;
        }
    }

    async fn renew(&self, candidate: &mut Candidate) -> kube::Result<bool> {
        let mut lease = self.leases.get_opt(&self.name).await?.unwrap_or_default();
        let last_answer = *self.last_answer.borrow();
        match candidate.decide(&lease, last_answer, Instant::now()) {
            Move::Take => {}
            Move::Wait => return Ok(false),
            Move::DisconnectSidecars => {
                self.cut_off.notify_one();
                return Ok(false);
            }
        }
        lease.metadata.name = Some(self.name.clone());
        let spec = lease.spec.get_or_insert_default();
        spec.holder_identity = Some(candidate.identity.clone());
        spec.lease_duration_seconds = Some(LEASE_SECONDS);
        spec.renew_time = Some(MicroTime(Timestamp::now()));
        let params = PostParams::default();
        if lease.metadata.resource_version.is_some() {
            self.leases.replace(&self.name, &params, &lease).await?;
        } else {
            self.leases.create(&params, &lease).await?;
        }
        Ok(true)
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Move {
    Take,
    Wait,
    DisconnectSidecars,
}

struct Candidate {
    identity: String,
    seen_version: Option<String>,
    seen_since: Instant,
    /// The start of the latest unbroken series of renewals.
    renewed_since: Instant,
    /// The last answer before the outage in which the sidecars were disconnected.
    disconnected_after: Option<Instant>,
}

impl Candidate {
    fn new(identity: String, now: Instant) -> Self {
        Self {
            identity,
            seen_version: None,
            seen_since: now,
            renewed_since: now,
            disconnected_after: None,
        }
    }

    /// `last_answer` is the time at which Stor last answered this pod.
    fn decide(&mut self, lease: &Lease, last_answer: Option<Instant>, now: Instant) -> Move {
        if self.seen_version != lease.metadata.resource_version {
            self.seen_version.clone_from(&lease.metadata.resource_version);
            if now - self.seen_since >= TERM {
                self.renewed_since = now;
            }
            self.seen_since = now;
        }
        let spec = lease.spec.clone().unwrap_or_default();
        // The holder's own duration counts, as Kubernetes defines it for a Lease.
        let seconds = spec.lease_duration_seconds.unwrap_or(LEASE_SECONDS);
        let is_free = spec.holder_identity.is_none_or(|holder| holder == self.identity)
            || now - self.seen_since >= Duration::from_secs(seconds.unsigned_abs().into());
        let silence = last_answer.map_or(Duration::MAX, |answer| now - answer);
        if is_free && silence < CONTACT_TIMEOUT {
            Move::Take
        } else if silence >= CUT_OFF_TIMEOUT
            && !is_free
            && self.seen_since - self.renewed_since >= MIN_OTHER_TENURE
            && self.disconnected_after != last_answer
        {
            self.disconnected_after = last_answer;
            Move::DisconnectSidecars
        } else {
            Move::Wait
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn lease(version: u64, holder: Option<&str>, seconds: i32) -> Lease {
        let mut lease = Lease::default();
        lease.metadata.resource_version = Some(version.to_string());
        let spec = lease.spec.get_or_insert_default();
        (spec.holder_identity, spec.lease_duration_seconds) = (holder.map(str::to_owned), Some(seconds));
        lease
    }

    #[test]
    fn lease_of_another_holder_is_taken_only_when_it_stops_changing_for_its_duration() {
        let start = Instant::now();
        let mut candidate = Candidate::new("own".to_owned(), start);
        for (second, version, holder, expected) in [
            (0, 1, None, Move::Take),
            (100, 2, Some("other"), Move::Wait),
            (114, 3, Some("other"), Move::Wait),
            (128, 3, Some("other"), Move::Wait),
            (129, 3, Some("other"), Move::Take),
            (130, 4, Some("own"), Move::Take),
        ] {
            let now = start + Duration::from_secs(second);
            let decided = candidate.decide(&lease(version, holder, 15), Some(now), now);
            assert_eq!(decided, expected, "at {second} s");
        }
    }

    /// Runs the pods `a` and `b`, each with the seconds in which Stor does not answer it. Returns what happens.
    fn election(outages: &[Range<u64>; 2]) -> String {
        let (start, mut current, mut events) = (Instant::now(), Lease::default(), Vec::new());
        let mut pods = ["a", "b"].map(|name| (name, Candidate::new(name.to_owned(), start), None));
        let mut leader = "";
        for second in 0..600 {
            let now = start + Duration::from_secs(second);
            for ((name, candidate, last_answer), outage) in pods.iter_mut().zip(outages) {
                if !outage.contains(&second) {
                    *last_answer = Some(now);
                }
                match candidate.decide(&current, *last_answer, now) {
                    Move::Take => {
                        current = lease(second, Some(name), LEASE_SECONDS);
                        if std::mem::replace(&mut leader, name) != *name {
                            events.push(format!("{second}: {name} leads"));
                        }
                    }
                    Move::Wait => {}
                    Move::DisconnectSidecars => events.push(format!("{second}: {name} disconnects")),
                }
            }
        }
        events.join(", ")
    }

    #[test]
    fn leader_and_sidecars_leave_a_pod_only_for_one_that_reaches_stor() {
        for (outages, expected) in [
            ([100..400, 0..0], "0: a leads, 121: b leads, 132: a disconnects"),
            ([0..0, 100..400], "0: a leads, 129: b disconnects"),
            ([0..400, 0..0], "0: b leads"),
            ([100..115, 0..0], "0: a leads"),
            ([100..400, 100..400], "0: a leads"),
            ([105..400, 100..409], "0: a leads"),
            ([100..405, 100..400], "0: a leads, 400: b leads"),
        ] {
            assert_eq!(election(&outages), expected, "{outages:?}");
        }
    }
}
