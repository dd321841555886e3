//! Kubernetes' view of the nodes, and a watch that follows it.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, WatchEvent, WatchParams};
use kube::{Api, ResourceExt as _};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Short, because the API server of a watch may die silently with the node.
const WATCH_SECONDS: u32 = 20;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(25);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const PAGE_SIZE: u32 = 200;

/// The part of a Node that matters for failover.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    pub(crate) not_ready_since: Option<Timestamp>,
    /// The UIDs of pods whose volumes may have been fenced.
    pub(crate) marked: BTreeSet<String>,
}

pub(crate) type Summaries = BTreeMap<String, Summary>;

/// The annotation of a Node that stores [`Summary::marked`].
pub(crate) fn mark_annotation(driver: &str) -> String {
    format!("{driver}/failover-pods")
}

impl Summary {
    /// Stands for a Node that was deleted. It is not ready, and no pod was put on it after that.
    pub(crate) const DELETED: Self = Self {
        not_ready_since: Some(Timestamp::MAX),
        marked: BTreeSet::new(),
    };

    pub(crate) fn of(node: &Node, driver: &str) -> Self {
        let mut conditions = node
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        let not_ready = conditions.find(|condition| condition.type_ == "Ready" && condition.status != "True");
        let marked = node.annotations().get(&mark_annotation(driver));
        Self {
            not_ready_since: not_ready.and_then(|condition| Some(condition.last_transition_time.as_ref()?.0)),
            marked: marked
                .iter()
                .flat_map(|uids| uids.split(','))
                .map(str::to_owned)
                .collect(),
        }
    }
}

/// Keeps `known` current for as long as the process runs. It is empty while the watch is broken. Cancel-safe.
pub(crate) async fn follow(api: &Api<Node>, driver: &str, known: &watch::Sender<Summaries>) -> Infallible {
    loop {
        if let Err(error) = list_and_watch(api, driver, known).await {
            tracing::warn!(%error, "cannot watch the Kubernetes nodes; no pods are moved meanwhile");
            known.send_replace(Summaries::new());
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns when the nodes must be listed again.
async fn list_and_watch(
    api: &Api<Node>,
    driver: &str,
    known: &watch::Sender<Summaries>,
) -> anyhow::Result<()> {
    let mut listed = Summaries::new();
    let mut params = ListParams::default().limit(PAGE_SIZE);
    let mut version = loop {
        let page = timeout(RESPONSE_TIMEOUT, api.list(&params)).await??;
        listed.extend(
            page.iter()
                .map(|node| (node.name_any(), Summary::of(node, driver))),
        );
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            break page.metadata.resource_version.unwrap_or_default();
        }
    };
    known.send_replace(listed);
    let params = WatchParams::default().timeout(WATCH_SECONDS);
    loop {
        let mut events = Box::pin(timeout(RESPONSE_TIMEOUT, api.watch(&params, &version)).await??);
        while let Some(event) = timeout(RESPONSE_TIMEOUT, events.try_next()).await?? {
            version = match event {
                WatchEvent::Added(node) | WatchEvent::Modified(node) => {
                    let new = Summary::of(&node, driver);
                    known.send_if_modified(|known| known.insert(node.name_any(), new.clone()) != Some(new));
                    node.resource_version().unwrap_or_default()
                }
                WatchEvent::Deleted(node) => {
                    known.send_modify(|known| drop(known.remove(&node.name_any())));
                    node.resource_version().unwrap_or_default()
                }
                WatchEvent::Bookmark(bookmark) => bookmark.metadata.resource_version,
                WatchEvent::Error(_) => return Ok(()),
            };
        }
    }
}
