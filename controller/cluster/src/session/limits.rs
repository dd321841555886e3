//! Message size limits for sessions. They bound what a node can make the controllers buffer and write,
//! because a tenant's node is under the tenant's control. Decoding a hostile message can briefly use up to
//! 300 times its size in memory.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use stor_catalogue::node;
use stor_pki::Caller;
use stor_proto::satellite::satellites_server::SatellitesServer;
use stor_proto::{MAX_SESSION_MESSAGE_BYTES, MAX_TENANT_MESSAGE_BYTES};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;

use crate::cluster::Cluster;

/// The session service, with a message size limit that depends on the caller.
#[derive(Clone, Debug)]
pub struct SizeLimitedService {
    cluster: Arc<Cluster>,
    own: SatellitesServer<super::Service>,
    tenant: SatellitesServer<super::Service>,
}

impl SizeLimitedService {
    /// Creates the service for a tonic server.
    pub fn new(cluster: Arc<Cluster>) -> Self {
        let service = Arc::new(super::Service {
            cluster: Arc::clone(&cluster),
            close_log: Arc::default(),
        });
        let with_limit =
            |max_size| SatellitesServer::from_arc(Arc::clone(&service)).max_decoding_message_size(max_size);
        Self {
            own: with_limit(MAX_SESSION_MESSAGE_BYTES),
            tenant: with_limit(MAX_TENANT_MESSAGE_BYTES),
            cluster,
        }
    }
}

/// Whether the caller is one of the cluster's own nodes, not a tenant's. A local read is sufficient: a node
/// that is too new to be in the local catalogue has little to report.
async fn is_cluster_node(cluster: &Cluster, caller: Option<&Caller>) -> bool {
    let Some(who) = caller.and_then(Caller::identity) else {
        return false;
    };
    let Ok(mut view) = cluster.local_read_view().await else {
        return false;
    };
    let row = node::node(view.rows(), &who.name).await;
    row.is_ok_and(|row| row.is_some_and(|row| row.tenant.is_none()))
}

impl NamedService for SizeLimitedService {
    const NAME: &'static str = SatellitesServer::<super::Service>::NAME;
}

impl Service<Request<Body>> for SizeLimitedService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Self { cluster, own, tenant } = self.clone();
        async move {
            let caller = request.extensions().get::<Caller>().cloned();
            let mut service = if is_cluster_node(&cluster, caller.as_ref()).await {
                own
            } else {
                tenant
            };
            service.call(request).await
        }
        .boxed()
    }
}
