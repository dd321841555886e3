//! How much a node may have the controllers hold and write, whatever it sends: the machine of a tenant's node is the tenant's.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use stor_catalogue::load;
use stor_pki::Caller;
use stor_proto::LARGEST_SESSION_MESSAGE;
use stor_proto::satellite::satellites_server::SatellitesServer;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;

use crate::cluster::Cluster;

/// Largest message of a tenant's node, in bytes. It tells of what is attached there, some 400 bytes for each volume. What is read of
/// a hostile message takes up to 200 times its size for a moment.
const OF_A_TENANT: usize = 512 << 10;

/// The service of sessions, with the largest message that each caller may send.
#[derive(Clone, Debug)]
pub struct Measured {
    cluster: Arc<Cluster>,
    own: SatellitesServer<super::Service>,
    others: SatellitesServer<super::Service>,
}

impl Measured {
    /// The service for a server of tonic.
    pub fn new(cluster: Arc<Cluster>) -> Self {
        let service = Arc::new(super::Service {
            cluster: Arc::clone(&cluster),
            ended: Arc::default(),
        });
        let taking = |most| SatellitesServer::from_arc(Arc::clone(&service)).max_decoding_message_size(most);
        Self {
            own: taking(LARGEST_SESSION_MESSAGE),
            others: taking(OF_A_TENANT),
            cluster,
        }
    }
}

/// Whether it is a node of the cluster's own. By what this controller knows: one that it has not heard of yet holds nothing much.
async fn is_own(cluster: &Cluster, caller: Option<&Caller>) -> bool {
    let Some(who) = caller.and_then(Caller::identity) else {
        return false;
    };
    let Ok(mut look) = cluster.look_local().await else {
        return false;
    };
    let row = load::node(look.rows(), &who.name).await;
    row.is_ok_and(|row| row.is_some_and(|row| row.tenant.is_none()))
}

impl NamedService for Measured {
    const NAME: &'static str = SatellitesServer::<super::Service>::NAME;
}

impl Service<Request<Body>> for Measured {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Self { cluster, own, others } = self.clone();
        async move {
            let caller = request.extensions().get::<Caller>().cloned();
            let mut service = if is_own(&cluster, caller.as_ref()).await {
                own
            } else {
                others
            };
            service.call(request).await
        }
        .boxed()
    }
}
