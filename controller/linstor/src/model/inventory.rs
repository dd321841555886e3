//! All nodes and pools, for showing the objects that refer to them.

use std::collections::BTreeMap;

use super::node::Node;
use super::pool::Pool;
use crate::client::Client;
use crate::reply::Result;

#[derive(Debug, Default)]
pub(crate) struct Inventory {
    /// By Stor name. A tenant sees only its own nodes.
    pub(crate) nodes: BTreeMap<String, Node>,
    /// By the Stor names of the node and the pool.
    pub(crate) pools: BTreeMap<(String, String), Pool>,
}

impl Inventory {
    pub(crate) async fn load(client: &Client) -> Result<Self> {
        let nodes = Node::all(client).await?.into_iter();
        let pools = Pool::all(client).await?.into_iter();
        Ok(Self {
            nodes: nodes.map(|node| (node.key().to_owned(), node)).collect(),
            pools: pools
                .map(|pool| ((pool.native.node.clone(), pool.native.name.clone()), pool))
                .collect(),
        })
    }

    /// The client's spelling of a node's Stor name.
    pub(crate) fn node_name<'a>(&'a self, key: &'a str) -> &'a str {
        self.nodes.get(key).map_or(key, Node::name)
    }

    pub(crate) fn pool(&self, node: &str, pool: &str) -> Option<&Pool> {
        self.pools.get(&(node.to_owned(), pool.to_owned()))
    }
}
