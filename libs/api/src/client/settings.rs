//! Changes to a class, to the replica count of a volume, and to whether a node is cordoned. They are not
//! variants of [`super::Wish`], because callers may match that enum exhaustively.

use reqwest::Method;
use serde::de::DeserializeOwned;

use super::mutation::{Request, body, segment};
use super::{Client, Error};
use crate::objects::{ClassChange, ClassDetails, NodeDetails, Plan, ReplicaCountChange, Volume};

impl Client {
    /// Changes the given settings of a class.
    pub async fn change_class(&self, name: &str, change: &ClassChange) -> Result<ClassDetails, Error> {
        self.send_request(class_request(name, change), "").await
    }

    /// Dry run of [`Client::change_class`].
    pub async fn plan_class_change(&self, name: &str, change: &ClassChange) -> Result<Plan, Error> {
        self.send_request(class_request(name, change), DRY_RUN).await
    }

    /// Sets the number of replicas of a volume, and starts to add or remove replicas.
    pub async fn set_replica_count(&self, name: &str, change: &ReplicaCountChange) -> Result<Volume, Error> {
        self.send_request(replica_count_request(name, change), "").await
    }

    /// Dry run of [`Client::set_replica_count`].
    pub async fn plan_replica_count(&self, name: &str, change: &ReplicaCountChange) -> Result<Plan, Error> {
        self.send_request(replica_count_request(name, change), DRY_RUN)
            .await
    }

    /// Cordons or uncordons a node. No new replica is placed on a cordoned node.
    pub async fn set_cordoned(&self, name: &str, cordoned: bool) -> Result<NodeDetails, Error> {
        self.send_request(cordon_request(name, cordoned), "").await
    }

    /// Dry run of [`Client::set_cordoned`].
    pub async fn plan_cordoned(&self, name: &str, cordoned: bool) -> Result<Plan, Error> {
        self.send_request(cordon_request(name, cordoned), DRY_RUN).await
    }

    async fn send_request<T: DeserializeOwned>(&self, request: Request, query: &str) -> Result<T, Error> {
        let path = format!("{}{query}", request.path);
        self.call(&request.method, &path, request.body).await?.read(&path)
    }
}

const DRY_RUN: &str = "?dry_run=true";

fn class_request(name: &str, change: &ClassChange) -> Request {
    Request {
        method: Method::PATCH,
        path: format!("/api/v1/classes/{}", segment(name)),
        body: body(change),
    }
}

fn replica_count_request(name: &str, change: &ReplicaCountChange) -> Request {
    Request {
        method: Method::POST,
        path: format!("/api/v1/volumes/{}/replica-count", segment(name)),
        body: body(change),
    }
}

fn cordon_request(name: &str, cordoned: bool) -> Request {
    let verb = if cordoned { "cordon" } else { "uncordon" };
    Request {
        method: Method::POST,
        path: format!("/api/v1/nodes/{}/{verb}", segment(name)),
        body: None,
    }
}
