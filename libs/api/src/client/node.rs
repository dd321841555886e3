//! The details and checks of nodes, and updates of a node's address and properties.

use serde::de::DeserializeOwned;

use super::mutation::segment;
use super::{Client, Error, Filter, Wish};
use crate::objects::{Node, NodeChange, NodeCheck, NodeDetails, NodeUpdate, Plan, StopCheck};

impl Client {
    /// Like [`Client::nodes`], with all fields.
    pub async fn nodes_with_details(&self) -> Result<Vec<NodeDetails>, Error> {
        self.list("/api/v1/nodes", &Filter::default()).await
    }

    /// Like [`Client::node`], with all fields.
    pub async fn node_with_details(&self, name: &str) -> Result<NodeDetails, Error> {
        self.get(&format!("/api/v1/nodes/{}", segment(name))).await
    }

    /// Tests a node's prerequisites and data paths. A node that fails or is offline is a result, not an error.
    pub async fn check_node(&self, name: &str) -> Result<NodeCheck, Error> {
        let path = format!("/api/v1/nodes/{}/check", segment(name));
        self.call(&reqwest::Method::POST, &path, None).await?.read(&path)
    }

    /// Checks whether the machine of a node or controller can be stopped without an outage.
    pub async fn ok_to_stop(&self, name: &str) -> Result<StopCheck, Error> {
        self.get(&format!("/api/v1/nodes/{}/ok-to-stop", segment(name)))
            .await
    }

    /// Changes a node's address, its properties, or both.
    pub async fn update_node(&self, name: &str, update: &NodeUpdate) -> Result<Node, Error> {
        self.send_node_update(name, update, false).await
    }

    /// Dry run of [`Client::update_node`].
    pub async fn plan_node_update(&self, name: &str, update: &NodeUpdate) -> Result<Plan, Error> {
        self.send_node_update(name, update, true).await
    }

    /// Sends the request of [`Wish::ChangeNode`] with a [`NodeUpdate`] as its body.
    async fn send_node_update<T: DeserializeOwned>(
        &self,
        name: &str,
        update: &NodeUpdate,
        dry_run: bool,
    ) -> Result<T, Error> {
        let change = &NodeChange::default();
        let request = Wish::ChangeNode { name, change }.request(dry_run);
        let body = serde_json::to_vec(update).ok();
        let response = self.call(&request.method, &request.path, body).await?;
        response.read(&request.path)
    }
}
