//! What earlier setups have left on this machine: configuration files, identities and the daemons' state.

use std::net::SocketAddr;
use std::path::Path;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use stor_pki::{Credentials, Pin, certificate_from_pem, fingerprint};

use super::config::ConfigFile;
use super::host::{self, CONFIG_DIR, CONTROLLER_DIR, Host, SATELLITE_DIR, cannot};
use crate::error::{Exit, Failure};

/// The fields of `controller.json` that a setup needs.
#[derive(Debug, Deserialize)]
pub(super) struct ControllerState {
    pub(super) complete: bool,
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) peer_listen: SocketAddr,
    pub(super) api_listen: SocketAddr,
}

/// The field of `satellite.json` that a setup needs.
#[derive(Debug, Deserialize)]
struct SatelliteState {
    node: String,
}

/// The files of both daemons when the command started.
#[derive(Debug)]
pub(super) struct State {
    pub(super) controller_config: ConfigFile,
    pub(super) controller: Option<ControllerState>,
    /// The CAs that the controller trusts. Empty until it has created or joined a cluster.
    pub(super) controller_cas: Vec<Pin>,
    /// The controller has asked an existing cluster for a certificate.
    pub(super) controller_began_join: bool,
    pub(super) satellite_config: ConfigFile,
    /// The node that the satellite's state directory belongs to.
    pub(super) node: Option<String>,
    /// The CAs that the satellite trusts. Empty until it has joined.
    pub(super) satellite_cas: Vec<Pin>,
    /// The satellite has received a desired state from a cluster.
    pub(super) satellite_was_used: bool,
}

impl State {
    pub(super) fn load(host: &Host) -> Result<Self, Failure> {
        let (controller, satellite) = (host.path(CONTROLLER_DIR), host.path(SATELLITE_DIR));
        let mut controller_cas = trusted_cas(&controller)?;
        let own_ca = host::read(&controller.join("authority.pem"))?;
        controller_cas.extend(own_ca.and_then(|pem| Some(fingerprint(&certificate_from_pem(&pem)?))));
        let satellite_state: Option<SatelliteState> = json(&satellite.join("satellite.json"))?;
        Ok(Self {
            controller_config: ConfigFile::load(host, "controller")?,
            controller: json(&controller.join("controller.json"))?,
            controller_cas,
            controller_began_join: controller.join("key.pem").exists(),
            satellite_config: ConfigFile::load(host, "satellite")?,
            node: satellite_state.map(|state| state.node),
            satellite_cas: trusted_cas(&satellite)?,
            satellite_was_used: satellite.join("desired").exists(),
        })
    }

    pub(super) fn controller_is_complete(&self) -> bool {
        self.controller.as_ref().is_some_and(|state| state.complete)
    }

    pub(super) fn satellite_has_joined(&self) -> bool {
        !self.satellite_cas.is_empty()
    }

    /// Fails if a daemon has joined a cluster that has none of `cas`.
    pub(super) fn require_cluster(&self, cas: &[Pin]) -> Result<(), Failure> {
        for (trusted, directory) in [
            (&self.controller_cas, CONTROLLER_DIR),
            (&self.satellite_cas, SATELLITE_DIR),
        ] {
            if !trusted.is_empty() && !trusted.iter().any(|ca| cas.contains(ca)) {
                return Err(other_cluster(&format!(
                    "The certificate in {directory} was issued by another CA."
                )));
            }
        }
        Ok(())
    }
}

/// The error for state that a setup must not reuse or replace.
pub(super) fn other_cluster(detail: &str) -> Failure {
    Failure::new(Exit::Conflict, "this machine belongs to another cluster")
        .detail(detail)
        .help(format!(
            "if that cluster no longer needs this machine, run `systemctl stop stor-satellite \
             stor-controller`, move {CONFIG_DIR} and /var/lib/stor away, and repeat the command"
        ))
}

fn json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, Failure> {
    let parsed = host::read(path)?.map(|text| serde_json::from_str(&text));
    parsed.transpose().map_err(|error| cannot("parse", path, &error))
}

fn trusted_cas(directory: &Path) -> Result<Vec<Pin>, Failure> {
    let path = directory.join("identity.pem");
    let credentials = Credentials::load(&path).map_err(|error| cannot("load", &path, &error))?;
    let roots = credentials.iter().flat_map(Credentials::roots);
    Ok(roots.map(fingerprint).collect())
}
