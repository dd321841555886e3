//! Access to the API of the Kubernetes cluster in which the controller plugin runs.

pub(crate) mod election;
pub(crate) mod nodes;

use std::convert::Infallible;
use std::fmt::Debug;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::serde::de::DeserializeOwned;
use kube::api::{ListParams, ObjectMeta, PostParams};
use kube::{Api, Client, Config};
use tokio::sync::watch;

use self::election::Election;
use self::nodes::Summaries;
use crate::identity::Health;

const PAGE_SIZE: u32 = 500;

/// What pod failover and the NFS exports share.
pub(crate) struct Cluster {
    pub(crate) client: Client,
    pub(crate) election: Election,
    pub(crate) driver: String,
    pub(crate) tenant: String,
    nodes: watch::Sender<Summaries>,
}

impl Cluster {
    pub(crate) fn new(client: Client, driver: &str, tenant: &str) -> Self {
        Self {
            election: Election::new(client.clone(), driver),
            client,
            driver: driver.to_owned(),
            tenant: tenant.to_owned(),
            nodes: watch::Sender::default(),
        }
    }

    /// Takes part in the election and follows the nodes, for as long as the process runs. Cancel-safe.
    pub(crate) async fn run(&self, stor: &impl Health) -> Infallible {
        let api = Api::all(self.client.clone());
        tokio::select! {
            never = Box::pin(self.election.run()) => never,
            never = Box::pin(self.election.watch_contact(stor)) => never,
            never = Box::pin(nodes::follow(&api, &self.driver, &self.nodes)) => never,
        }
    }

    /// Empty while Kubernetes does not answer.
    pub(crate) fn nodes(&self) -> Summaries {
        self.nodes.borrow().clone()
    }

    /// Reports changes of [`Self::nodes`].
    pub(crate) fn node_changes(&self) -> watch::Receiver<Summaries> {
        self.nodes.subscribe()
    }

    /// Returns the name under which the node's satellite has joined. The CSINode has it too, but loses it when
    /// the node plugin stops.
    pub(crate) fn stor_name(&self, node: &str) -> String {
        stor_api::name::of_machine(&format!("{}.{node}", self.tenant))
    }
}

/// Creates a client with the pod's service account. Does not connect.
///
/// A kubeconfig file is never used: it could name another cluster, whose nodes have the same names.
pub(crate) fn client() -> anyhow::Result<Client> {
    let config = Config::incluster().context(
        "cannot find the Kubernetes API; run the driver in a pod with a service account token, or turn off \
         `failover` and `nfs_pod`",
    )?;
    Client::try_from(config).context("cannot create a client for the Kubernetes API")
}

/// Logs a warning, and records it as an event of `object` if Kubernetes accepts it.
pub(crate) async fn warn(client: &Client, object: &ObjectReference, reason: &str, message: String) {
    let namespace = object.namespace.as_deref().unwrap_or("default");
    tracing::warn!(namespace, object = object.name.as_deref(), reason, "{message}");
    let now = Time(Timestamp::now());
    let event = Event {
        metadata: ObjectMeta {
            generate_name: Some("stor-".to_owned()),
            ..ObjectMeta::default()
        },
        involved_object: object.clone(),
        type_: Some("Warning".to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(message),
        source: Some(EventSource {
            component: Some("stor-csi".to_owned()),
            host: None,
        }),
        count: Some(1),
        first_timestamp: Some(now.clone()),
        last_timestamp: Some(now),
        ..Event::default()
    };
    let events = Api::namespaced(client.clone(), namespace);
    if let Err(error) = events.create(&PostParams::default(), &event).await {
        tracing::warn!(%error, "cannot record the event");
    }
}

/// Lists objects page by page, and keeps only what `pick` takes from each. Cancel-safe.
pub(crate) async fn list_all<K: Clone + DeserializeOwned + Debug, T>(
    api: &Api<K>,
    pick: impl Fn(K) -> Option<T>,
) -> kube::Result<Vec<T>> {
    let (mut params, mut all) = (ListParams::default().limit(PAGE_SIZE), Vec::new());
    loop {
        let page = api.list(&params).await?;
        all.extend(page.items.into_iter().filter_map(&pick));
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(all);
        }
    }
}

/// Whether a write failed because its object was created, changed or deleted since it was read.
pub(crate) fn is_outdated(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if matches!(status.code, 404 | 409))
}
