//! How much a node may have the controllers hold and write, whatever it sends: the machine of a tenant's node is the tenant's.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use stor_pki::Caller;
use stor_proto::LARGEST_SESSION_MESSAGE;
use stor_proto::satellite::satellites_server::SatellitesServer;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;

use stor_catalogue::load;
use crate::cluster::Cluster;

/// Largest message of a tenant's node, in bytes. It tells of what is attached there, some 400 bytes for each volume. What is read of
/// a hostile message takes up to 200 times its size for a moment.
const OF_A_TENANT: usize = 512 << 10;

/// Times that a node may say something else of itself one after the other, and after how long once more. Each is written in the
/// catalogue; one that starts, is updated or gets another address does it once.
const NEWS: (u32, Duration) = (20, Duration::from_mins(1));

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

/// How often each node has said something else of itself lately.
#[derive(Debug, Default)]
pub(super) struct News(Mutex<BTreeMap<String, (u32, Instant)>>);

impl News {
    /// Whether what a registered node says now may be written.
    pub(super) fn take(&self, node: &str, now: Instant) -> bool {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Who was silent for long enough has all of it again.
        all.retain(|_, (told, since)| now.saturating_duration_since(*since) < NEWS.1 * *told);
        let (told, since) = all.entry(node.to_owned()).or_insert((0, now));
        while *told > 0 && now.saturating_duration_since(*since) >= NEWS.1 {
            *told -= 1;
            *since += NEWS.1;
        }
        let may = *told < NEWS.0;
        if may {
            *told += 1;
        }
        may
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_another_one_each_time_is_written_seldom() {
        let (news, begin) = (News::default(), Instant::now());
        let told = |node, at| (0..100).filter(|_| news.take(node, at)).count();
        assert_eq!(told("k1", begin), 20);
        assert_eq!(told("k1", begin + NEWS.1 / 2), 0);
        assert_eq!(told("k1", begin + NEWS.1 * 3), 3);
        assert_eq!(told("s1", begin), 20, "another one has its own");
        assert_eq!(told("k1", begin + NEWS.1 * 60), 20);
        assert_eq!(news.0.lock().unwrap().len(), 1, "who is silent is forgotten");
    }
}
