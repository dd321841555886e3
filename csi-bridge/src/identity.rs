//! The CSI identity service: driver name, capabilities and readiness probe.

use std::collections::HashMap;

use stor_proto::csi;
use stor_proto::csi::plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion};
use tonic::{Request, Response, Status};

/// Default driver name.
pub(crate) const DRIVER: &str = stor_api::kubernetes::DRIVER;

/// Maximum length of a driver name.
const MAX_DRIVER_NAME_LEN: usize = 63;

/// Validates a driver name: letters, digits, dots, hyphens and underscores, starting and ending with a
/// letter.
pub(crate) fn driver(text: &str) -> Result<String, String> {
    let letter = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphabetic);
    let bytes = text.as_bytes();
    let inner = |byte: &u8| byte.is_ascii_alphanumeric() || b".-_".contains(byte);
    if text.len() <= MAX_DRIVER_NAME_LEN
        && letter(bytes.first())
        && letter(bytes.last())
        && bytes.iter().all(inner)
    {
        return Ok(text.to_owned());
    }
    Err(format!(
        "expected at most {MAX_DRIVER_NAME_LEN} letters, digits, dots, hyphens and underscores, starting and ending \
         with a letter"
    ))
}

/// The readiness check and the topology support of a plugin.
pub(crate) trait Health: Send + Sync + 'static {
    /// Checks the service that the plugin depends on, and returns the reason if the plugin cannot work.
    /// Called every few seconds.
    fn check(&self) -> impl Future<Output = Result<(), String>> + Send;

    /// Whether the plugin is configured for zones.
    fn has_topology(&self) -> bool;
}

/// Returns the capabilities of the driver as a whole. The specification requires the same set from every
/// plugin, whichever services it serves itself.
fn capabilities(has_topology: bool) -> Vec<csi::PluginCapability> {
    let services = [
        service::Type::ControllerService,
        service::Type::GroupControllerService,
        service::Type::SnapshotMetadataService,
    ];
    let topology = has_topology.then_some(service::Type::VolumeAccessibilityConstraints);
    let services = services.into_iter().chain(topology);
    let services = services.map(|kind| Type::Service(Service { r#type: kind.into() }));
    let expansion = Type::VolumeExpansion(VolumeExpansion {
        r#type: volume_expansion::Type::Online.into(),
    });
    let all = services.chain([expansion]);
    all.map(|kind| csi::PluginCapability { r#type: Some(kind) })
        .collect()
}

/// The gRPC identity service of a plugin.
#[derive(Debug)]
pub(crate) struct Identity<H> {
    driver: String,
    health: H,
}

impl<H> Identity<H> {
    pub(crate) fn new(driver: &str, health: H) -> Self {
        Self {
            driver: driver.to_owned(),
            health,
        }
    }
}

#[tonic::async_trait]
impl<H: Health> csi::identity_server::Identity for Identity<H> {
    async fn get_plugin_info(
        &self,
        _: Request<csi::GetPluginInfoRequest>,
    ) -> Result<Response<csi::GetPluginInfoResponse>, Status> {
        Ok(Response::new(csi::GetPluginInfoResponse {
            name: self.driver.clone(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
            manifest: HashMap::new(),
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<csi::GetPluginCapabilitiesRequest>,
    ) -> Result<Response<csi::GetPluginCapabilitiesResponse>, Status> {
        let capabilities = capabilities(self.health.has_topology());
        Ok(Response::new(csi::GetPluginCapabilitiesResponse { capabilities }))
    }

    async fn probe(&self, _: Request<csi::ProbeRequest>) -> Result<Response<csi::ProbeResponse>, Status> {
        match self.health.check().await {
            Ok(()) => Ok(Response::new(csi::ProbeResponse { ready: Some(true) })),
            // Report "not ready" instead of an error: an error would make the sidecars exit and restart with
            // a growing backoff.
            Err(reason) => {
                tracing::warn!(reason, "not ready");
                Ok(Response::new(csi::ProbeResponse { ready: Some(false) }))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_name_must_start_and_end_with_a_letter() {
        driver(DRIVER).unwrap();
        for bad in ["", "1csi", "csi.", "csi/stor", &"a".repeat(64)] {
            driver(bad).unwrap_err();
        }
    }
}
