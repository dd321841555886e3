//! The rule for upgrades: a release runs beside the previous one only, and refuses a peer of an older one.

use std::fmt;

use semver::Version;

/// The previous release, which is the oldest that may run beside this one.
pub const PREVIOUS: Version = Version::new(0, 5, 0);
const CURRENT: &str = env!("CARGO_PKG_VERSION");

/// Whether a peer that reports `version` may run beside this release. The oldest programs report no version.
pub fn is_supported(version: &str) -> bool {
    Version::parse(version).is_ok_and(|version| version >= PREVIOUS)
}

/// The refusal of a peer that is older than the [previous release](PREVIOUS).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TooOld {
    peer: String,
    release: Option<Version>,
}

impl TooOld {
    /// `peer` is a phrase such as "the satellite of node s1". `version` is what it reports, which may be nothing.
    pub fn new(peer: impl Into<String>, version: &str) -> Self {
        Self {
            peer: peer.into(),
            release: Version::parse(version).ok().filter(|release| *release < PREVIOUS),
        }
    }

    /// Names the peer and its release.
    pub fn reason(&self) -> String {
        let release = match &self.release {
            Some(release) => format!("release {release}"),
            None => format!("a release before {PREVIOUS}"),
        };
        format!(
            "{} runs {release}, and release {CURRENT} runs only beside {PREVIOUS}",
            self.peer
        )
    }

    /// What to do about such a peer.
    pub fn remedy() -> String {
        format!("detach the volumes that it serves, stop it, and start it with release {CURRENT}")
    }
}

impl fmt::Display for TooOld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.reason(), Self::remedy())
    }
}

impl std::error::Error for TooOld {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_releases_since_the_previous_one_are_supported() {
        for version in ["0.5.0", "0.5.1", CURRENT, "0.10.0", "1.0.0"] {
            assert!(is_supported(version), "{version}");
        }
        for version in ["", "0.1.0", "0.4.9", "unknown"] {
            assert!(!is_supported(version), "{version}");
        }
    }

    #[test]
    fn refusal_names_the_peer_its_release_and_the_remedy() {
        let known = TooOld::new("controller c2", "0.4.0").to_string();
        assert!(known.starts_with("controller c2 runs release 0.4.0, "), "{known}");
        assert!(known.contains("stop it"), "{known}");
        let unknown = TooOld::new("controller c2", "").to_string();
        assert!(unknown.contains("runs a release before 0.5.0"), "{unknown}");
    }
}
