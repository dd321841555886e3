//! The progress of a CA rotation, and its health check.

use stor_api::objects::{Check, Severity};

use super::check::check;

/// A node or controller that has not applied the current trust bundle yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingMember {
    /// The member, for example `node/s1` or `controller/c1`.
    pub object: String,
    /// A human-readable reason.
    pub reason: String,
}

/// The progress of a CA rotation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Progress {
    /// Fingerprint of the issuing CA.
    pub issuing: String,
    /// Fingerprint of the previous CA, while it is still trusted.
    pub previous: Option<String>,
    /// The members that have not applied the current trust bundle.
    pub pending: Vec<PendingMember>,
    /// API tokens that pin the previous CA.
    pub tokens: Vec<String>,
    /// Tenants whose join token pins the previous CA.
    pub tenants: Vec<String>,
}

/// Warns about an unfinished CA rotation. Anyone who holds the key of the previous CA can still issue trusted
/// certificates.
pub(super) fn unfinished(progress: &Progress) -> Option<Check> {
    progress.previous.as_ref()?;
    let pending: Vec<String> = progress.pending.iter().map(|one| one.object.clone()).collect();
    let (message, remedy) = if pending.is_empty() {
        (
            "all certificates are issued by the new CA, but the previous CA is still trusted".to_owned(),
            "run storctl controller rotate-authority to see what still uses the previous CA, and add \
             --finish to complete the rotation",
        )
    } else {
        (
            format!(
                "these members have no certificate from the new CA yet: {}",
                pending.join(", ")
            ),
            "bring them back online or remove them from the cluster, then run: storctl controller \
             rotate-authority",
        )
    };
    Some(check(
        "AUTHORITY_CHANGING",
        Severity::Warning,
        message,
        "cluster".to_owned(),
        remedy,
    ))
}
