//! The peers that were refused a moment ago, each with the reason and the remedy.
//!
//! A refused peer has no connection over which it could report anything, so it would otherwise look absent. The entries
//! only explain. Their names and addresses are not authenticated, and nothing may be decided from them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rustls::{AlertDescription, CertificateError, Error};
use stor_host::lock;

use crate::identity::{Identity, Role};

/// A peer that has not tried again for this long is absent.
const RETENTION: Duration = Duration::from_secs(30);
const MAX_ENTRIES: usize = 1024;

/// Why a peer is refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    /// The cause, as a clause.
    pub reason: String,
    /// What the administrator can do.
    pub remedy: String,
    /// Whether the remedy removes a controller.
    removes_controller: bool,
}

impl Refusal {
    /// A refusal whose remedy does no harm if the fault is on this machine.
    pub fn new(reason: &str, remedy: &str) -> Self {
        Self {
            reason: reason.to_owned(),
            remedy: remedy.to_owned(),
            removes_controller: false,
        }
    }

    /// The remedy as a process may give it that is not the leader. If its own certificate or clock is wrong, it refuses
    /// every healthy controller.
    pub fn unconfirmed_remedy(&self) -> &str {
        if self.removes_controller {
            "the fault may be on either machine; check both clocks, and follow the remedy in storctl status"
        } else {
            &self.remedy
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Peer {
    Member(Identity),
    /// A client that ends the handshake has not shown a certificate yet.
    Address(IpAddr),
}

/// The recent refusals of one process.
#[derive(Debug, Default)]
pub struct Refusals(Mutex<BTreeMap<Peer, (Refusal, Instant)>>);

fn rejoin_remedy(who: &Identity) -> String {
    let name = &who.name;
    match who.role {
        Role::Node => format!("restart its satellite with a new join token: storctl node token {name}"),
        Role::Controller => {
            format!("run storctl controller remove {name}, and add it again with an empty directory")
        }
    }
}

impl Refusals {
    /// Records a refusal, and logs it unless it is a repetition.
    pub fn record(&self, who: &Identity, refusal: Refusal) {
        self.insert(Peer::Member(who.clone()), refusal);
    }

    /// Records that a member was accepted.
    pub fn clear(&self, who: &Identity) {
        lock(&self.0).remove(&Peer::Member(who.clone()));
    }

    fn insert(&self, peer: Peer, refusal: Refusal) {
        let mut all = lock(&self.0);
        all.retain(|_, (_, at)| at.elapsed() < RETENTION);
        let earlier = all.get(&peer);
        if earlier.is_none() && all.len() >= MAX_ENTRIES {
            return;
        }
        if earlier.is_none_or(|(earlier, _)| *earlier != refusal) {
            let name = match &peer {
                Peer::Member(who) => who.to_string(),
                Peer::Address(address) => address.to_string(),
            };
            tracing::warn!(
                peer = name,
                reason = refusal.reason,
                remedy = refusal.unconfirmed_remedy(),
                "a peer is refused"
            );
        }
        all.insert(peer, (refusal, Instant::now()));
    }

    /// Records that the certificate of `who` was rejected.
    pub(crate) fn reject_certificate(&self, who: &Identity, error: &Error) {
        let rejoin = rejoin_remedy(who);
        let (reason, remedy) = match error {
            Error::InvalidCertificate(
                CertificateError::Expired | CertificateError::ExpiredContext { .. },
            ) => (
                "its certificate has expired",
                format!("check the controllers' clocks; if they are right, {rejoin}"),
            ),
            Error::InvalidCertificate(CertificateError::Revoked) => ("its certificate was revoked", rejoin),
            Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => (
                "its certificate is from another cluster, or from a retired CA",
                rejoin,
            ),
            // For example, the certificate is valid, but not that of the expected member.
            _ => return,
        };
        self.record(
            who,
            Refusal {
                reason: reason.to_owned(),
                remedy,
                removes_controller: who.role == Role::Controller,
            },
        );
    }

    /// Records that a client at `address` has ended the handshake, if that was because of this process's certificate.
    pub(crate) fn rejected_by(&self, address: IpAddr, error: &Error) {
        let (problem, remedy) = match error {
            Error::AlertReceived(AlertDescription::CertificateExpired) => (
                "as expired or not valid yet",
                "correct the clock of that machine or of the controller",
            ),
            Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => (
                "because it trusts another CA",
                "check that it dials the right cluster; if it has missed a CA rotation, let it join again with a new token",
            ),
            _ => return,
        };
        let address = address.to_canonical();
        let reason = format!("the machine at {address} rejects the controller's certificate {problem}");
        self.insert(Peer::Address(address), Refusal::new(&reason, remedy));
    }

    /// Why a member is refused, if it or a client on its `host` has tried recently.
    pub fn of(&self, who: &Identity, host: &str) -> Option<Refusal> {
        let address = host.trim_matches(['[', ']']).parse().ok().map(Peer::Address);
        let all = lock(&self.0);
        let mut found = [Peer::Member(who.clone())]
            .into_iter()
            .chain(address)
            .filter_map(|peer| all.get(&peer));
        found
            .find(|(_, at)| at.elapsed() < RETENTION)
            .map(|(refusal, _)| refusal.clone())
    }
}
