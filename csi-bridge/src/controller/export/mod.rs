//! `ReadWriteMany` file systems. While one is published to any node, a pod exports it over NFS.
//!
//! ```text
//! nodes ──► Service ──► pod with `stor-csi nfs-server` ──► exclusive attachment on the pod's node
//! ```
//!
//! The Service gives the stable address, owns the other objects, and stores the [`Record`]. CSI calls only edit
//! its list of clients and wait. The leader among the controller pods does the rest, in [`Reconciler`].

mod addresses;
mod objects;
mod plan;
mod reconcile;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::ByteString;
use kube::api::{DynamicObject, ListParams, PostParams};
use kube::{Api, Client, ResourceExt as _};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

pub(crate) use self::objects::Settings;
pub(crate) use self::reconcile::Reconciler;
use crate::kubernetes::is_outdated;
use crate::nfs;

const RECORD_ANNOTATION: &str = "stor.dev/export";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of an export. Nodes have their Stor names. Every write is conditional on the Service's version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    pub(crate) volume: String,
    pub(crate) fs_type: String,
    pub(crate) mount_options: String,
    pub(crate) mkfs_options: String,
    /// The nodes to which the volume is published.
    pub(crate) clients: BTreeSet<String>,
    /// The clients that were given the mount key. Release 0.5.0 has published the volume to the others.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) with_key: BTreeSet<String>,
    /// The clients that the server last confirmed.
    pub(crate) admitted: BTreeSet<String>,
    /// Stored before the volume is attached, and removed after it is detached. No other attachment is touched.
    pub(crate) server: Option<Server>,
    /// Why the last server did not work, until one does.
    pub(crate) problem: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Server {
    node: String,
    pod_uid: String,
}

impl Record {
    pub(crate) fn may_admit(&self, node: &str) -> bool {
        self.clients.contains(node) || self.admitted.contains(node)
    }
}

/// A Service with its record.
#[derive(Debug)]
pub(crate) struct Export {
    service: DynamicObject,
    pub(crate) record: Record,
}

impl Export {
    fn of(service: DynamicObject) -> anyhow::Result<Self> {
        let text = service
            .annotations()
            .get(RECORD_ANNOTATION)
            .map_or("", String::as_str);
        let record = serde_json::from_str(text).with_context(|| {
            format!(
                "restore the annotation {RECORD_ANNOTATION} of Service {}",
                service.name_any()
            )
        })?;
        Ok(Self { service, record })
    }

    /// The name of the Service, the pod and the other objects.
    pub(crate) fn name(&self) -> String {
        self.service.name_any()
    }

    pub(crate) fn address(&self) -> Option<SocketAddr> {
        let address = self.service.data.pointer("/spec/clusterIP")?.as_str()?;
        Some(SocketAddr::new(address.parse().ok()?, nfs::PORT))
    }
}

/// The exports of one driver. All methods are cancel-safe.
#[derive(Clone, Debug)]
pub(crate) struct Exports {
    services: Api<DynamicObject>,
    secrets: Api<DynamicObject>,
    driver: String,
}

impl Exports {
    pub(crate) fn new(client: &Client, driver: &str) -> Self {
        Self {
            services: objects::SERVICE.api(client),
            secrets: objects::SECRET.api(client),
            driver: driver.to_owned(),
        }
    }

    /// Returns an export that is not stored yet.
    pub(crate) fn draft(&self, record: Record) -> Export {
        Export {
            service: objects::service(&self.driver, &record.volume),
            record,
        }
    }

    pub(crate) async fn get(&self, volume: &str) -> anyhow::Result<Option<Export>> {
        let name = objects::name(&self.driver, volume);
        let service = timeout(REQUEST_TIMEOUT, self.services.get_opt(&name)).await??;
        service.map(Export::of).transpose()
    }

    /// Omits damaged records, which [`Self::get`] reports.
    pub(crate) async fn list(&self) -> anyhow::Result<Vec<Export>> {
        let services = timeout(REQUEST_TIMEOUT, self.services.list(&self.selector())).await??;
        Ok(services.into_iter().flat_map(Export::of).collect())
    }

    /// Stores the record if it has changed. Returns `false` if another write came first.
    pub(crate) async fn store(&self, export: &mut Export) -> anyhow::Result<bool> {
        let (mut service, text) = (export.service.clone(), serde_json::to_string(&export.record)?);
        if service
            .annotations_mut()
            .insert(RECORD_ANNOTATION.to_owned(), text.clone())
            == Some(text)
        {
            return Ok(true);
        }
        let params = PostParams::default();
        let stored = if service.uid().is_some() {
            timeout(
                REQUEST_TIMEOUT,
                self.services.replace(&export.name(), &params, &service),
            )
            .await?
        } else {
            timeout(REQUEST_TIMEOUT, self.services.create(&params, &service)).await?
        };
        match stored {
            Err(error) if is_outdated(&error) => return Ok(false),
            stored => export.service = stored?,
        }
        Ok(true)
    }

    /// Returns the [`nfs::MOUNT_KEY`] of a stored export. The first call creates it.
    pub(crate) async fn mount_key(&self, export: &Export) -> anyhow::Result<String> {
        let name = objects::mount_key_name(export);
        let secret = if let Some(secret) = timeout(REQUEST_TIMEOUT, self.secrets.get_opt(&name)).await?? {
            secret
        } else {
            // If another call was faster, this one fails and is repeated.
            let new = objects::mount_key(export, &stor_pki::nonce()?);
            timeout(REQUEST_TIMEOUT, self.secrets.create(&PostParams::default(), &new)).await??
        };
        let key = secret
            .data
            .pointer("/data/key")
            .context("the Secret has no key")?;
        Ok(String::from_utf8(ByteString::deserialize(key)?.0)?)
    }

    fn selector(&self) -> ListParams {
        ListParams::default().labels(&format!("{}={}", objects::DRIVER_LABEL, self.driver))
    }
}
