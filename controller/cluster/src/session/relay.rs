//! The tunnel through which a follower connects a node to the leader, when the node has no route of its own.
//!
//! The follower passes on bytes of a TLS connection that it cannot read. It connects only to its leader, and keeps one
//! tunnel for each node, because a tenant's node is under the tenant's control.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use stor_host::lock;
use stor_pki::{Caller, Role, connect_tcp};
use stor_proto::LEADER_KEY;
use stor_proto::satellite::TunnelData;
use stor_proto::satellite::relay_server::{Relay, RelayServer};
use tokio_util::io::{ReaderStream, StreamReader};
use tokio_util::sync::DropGuard;
use tonic::{Request, Response, Status, Streaming};

use crate::cluster::{Cluster, not_leader};

/// The gRPC service.
#[derive(Debug)]
pub struct RelayService {
    cluster: Arc<Cluster>,
    /// The last tunnel of each node, which ends when it is replaced.
    tunnels: Mutex<BTreeMap<String, DropGuard>>,
}

impl RelayService {
    /// Creates the service for a tonic server.
    pub fn server(cluster: Arc<Cluster>) -> RelayServer<Self> {
        RelayServer::new(Self {
            cluster,
            tunnels: Mutex::default(),
        })
    }
}

#[tonic::async_trait]
impl Relay for RelayService {
    type TunnelStream = BoxStream<'static, Result<TunnelData, Status>>;

    async fn tunnel(
        &self,
        request: Request<Streaming<TunnelData>>,
    ) -> Result<Response<Self::TunnelStream>, Status> {
        let node = Caller::require(&request, Role::Node)?.name.clone();
        let redirection = not_leader(&self.cluster);
        let leader = redirection.metadata().get(LEADER_KEY);
        let leader = leader.filter(|leader| request.metadata().get(LEADER_KEY) == Some(leader));
        let Some(leader) = leader.and_then(|leader| leader.as_bytes().try_into().ok()) else {
            return Err(redirection);
        };
        let closed = self.cluster.stopping.child_token();
        {
            let mut tunnels = lock(&self.tunnels);
            tunnels.retain(|_, tunnel| !tunnel.token().is_cancelled());
            tunnels.insert(node, closed.clone().drop_guard());
        }

        let guard = closed.clone().drop_guard();
        let connection = closed.run_until_cancelled(connect_tcp(&leader)).await;
        let connection = connection.ok_or_else(|| Status::aborted("the node has opened another tunnel"))?;
        let (from_leader, mut to_leader) = connection?.into_split();
        let from_node = request.into_inner().map_ok(|part| part.data);
        let mut from_node = StreamReader::new(from_node.map_err(io::Error::other));
        tokio::spawn(closed.clone().run_until_cancelled_owned(async move {
            let _guard = guard;
            tokio::io::copy_buf(&mut from_node, &mut to_leader).await
        }));
        let to_node = ReaderStream::new(from_leader).map_ok(|data| TunnelData { data });
        Ok(Response::new(
            to_node.err_into().take_until(closed.cancelled_owned()).boxed(),
        ))
    }
}
