//! Leader election among the controller pods, with a Lease in their namespace.
//!
//! A candidate takes a Lease that it has seen unchanged for [`LEASE_SECONDS`], so clocks need not agree. A
//! paused process can still act once after its term, so the leader's writes need their own preconditions.

use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::PostParams;
use kube::{Api, Client};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Shorter than the 40 s or more that Kubernetes takes to notice that the leader's node is dead.
const LEASE_SECONDS: u8 = 15;
/// Time for which the leader may act after it has started a successful renewal.
const TERM: Duration = Duration::from_secs(10);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);

/// This process's part in an election.
pub(crate) struct Election {
    leases: Api<Lease>,
    name: String,
    term_end: watch::Sender<Instant>,
}

impl Election {
    pub(crate) fn new(client: Client, driver: &str) -> Self {
        Self {
            leases: Api::default_namespaced(client),
            name: format!("controller-{}", driver.to_lowercase()),
            term_end: watch::Sender::new(Instant::now()),
        }
    }

    pub(crate) fn is_leader(&self) -> bool {
        Instant::now() < *self.term_end.borrow()
    }

    /// Acquires and renews the Lease for as long as the process runs. Cancel-safe.
    pub(crate) async fn run(&self) -> Infallible {
        let pod = std::env::var("HOSTNAME").unwrap_or_default();
        let mut candidate = Candidate {
            identity: format!("{pod}_{}", jiff::Timestamp::now().as_nanosecond()),
            seen_version: None,
            seen_since: Instant::now(),
        };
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
        if !candidate.may_take(&lease, Instant::now()) {
            return Ok(false);
        }
        lease.metadata.name = Some(self.name.clone());
        let spec = lease.spec.get_or_insert_default();
        spec.holder_identity = Some(candidate.identity.clone());
        spec.lease_duration_seconds = Some(LEASE_SECONDS.into());
        spec.renew_time = Some(MicroTime(jiff::Timestamp::now()));
        let params = PostParams::default();
        if lease.metadata.resource_version.is_some() {
            self.leases.replace(&self.name, &params, &lease).await?;
        } else {
            self.leases.create(&params, &lease).await?;
        }
        Ok(true)
    }
}

struct Candidate {
    identity: String,
    seen_version: Option<String>,
    seen_since: Instant,
}

impl Candidate {
    fn may_take(&mut self, lease: &Lease, now: Instant) -> bool {
        if self.seen_version != lease.metadata.resource_version {
            self.seen_version.clone_from(&lease.metadata.resource_version);
            self.seen_since = now;
        }
        let holder = lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_ref());
        holder.is_none_or(|holder| *holder == self.identity)
            || now - self.seen_since >= Duration::from_secs(LEASE_SECONDS.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_of_another_holder_is_taken_only_when_it_stops_changing() {
        let start = Instant::now();
        let mut candidate = Candidate {
            identity: "own".to_owned(),
            seen_version: None,
            seen_since: start,
        };
        for (second, version, holder, expected) in [
            (0, "1", None, true),
            (100, "2", Some("other"), false),
            (114, "3", Some("other"), false),
            (128, "3", Some("other"), false),
            (129, "3", Some("other"), true),
            (130, "4", Some("own"), true),
        ] {
            let mut lease = Lease::default();
            lease.metadata.resource_version = Some(version.to_owned());
            lease.spec.get_or_insert_default().holder_identity = holder.map(str::to_owned);
            let now = start + Duration::from_secs(second);
            assert_eq!(candidate.may_take(&lease, now), expected, "at {second} s");
        }
    }
}
