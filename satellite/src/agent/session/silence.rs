//! The search for another leader, or another route to it, while a controller is silent.
//!
//! A hung controller and a full link look the same at first. A write may be waiting for the leader, so the
//! satellite must leave a hung one early. But a new connection over a full link takes so long that the node goes
//! offline. The satellite therefore keeps its connection, and leaves early only if a leader answers on another
//! route.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use stor_pki::Connector;
use stor_proto::satellite::satellites_client::SatellitesClient;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{RESPONSE_TIMEOUT, channel};
use crate::agent::controller_selection::Route;

/// The search begins after this much silence, which is about the duration of an election.
const SEARCH_AFTER: Duration = Duration::from_secs(2);

/// The pause between two questions to the same controller.
const SEARCH_INTERVAL: Duration = Duration::from_millis(400);

/// The time since a connection last received anything.
#[derive(Clone, Debug, Default)]
pub(super) struct Silence(Arc<Notify>);

impl Silence {
    /// Records that bytes have arrived.
    pub(super) fn end(&self) {
        self.0.notify_one();
    }

    /// Returns a route to the leader that is better than `current`: any other one once that is silent, and a direct one
    /// instead of a relay.
    pub(super) async fn better_route(
        &self,
        current: &Route,
        controllers: watch::Receiver<VecDeque<String>>,
        connector: Connector,
    ) -> Route {
        let others = || {
            let mut others = controllers.borrow().clone();
            others.retain(|other| *other != current.address);
            others
        };
        let during_silence = async {
            loop {
                let search = async {
                    sleep(SEARCH_AFTER).await;
                    // A new tunnel through the present relay would close the present one.
                    let relayed = others().into_iter().map(|relay| Route {
                        address: current.address.clone(),
                        relay: Some(relay),
                    });
                    let routes = others().into_iter().map(Route::direct).chain(relayed);
                    first_to_leader(routes.filter(|route| route != current), &connector).await
                };
                tokio::select! {
                    biased;
                    () = self.0.notified() => {}
                    route = search => return route,
                }
            }
        };
        // The followers count these questions, so that a leader hands over if most nodes need a relay.
        let direct = others().into_iter().chain([current.address.clone()]);
        tokio::select! {
            route = during_silence => route,
            route = first_to_leader(direct.map(Route::direct), &connector), if current.relay.is_some() => route,
        }
    }
}

async fn first_to_leader(routes: impl Iterator<Item = Route>, connector: &Connector) -> Route {
    let mut candidates: JoinSet<_> = routes
        .map(|route| wait_for_leader(route, connector.clone()))
        .collect();
    match candidates.join_next().await {
        Some(Ok(route)) => route,
        Some(Err(_)) | None => std::future::pending().await,
    }
}

/// Returns the route when a leader answers on it.
async fn wait_for_leader(route: Route, connector: Connector) -> Route {
    loop {
        if let Ok(channel) = channel::open(&route, &connector, || {}).await {
            let mut client = SatellitesClient::new(channel);
            // Only the leader accepts the call. Without a `Hello`, it starts no session.
            while let Ok(answer) = timeout(RESPONSE_TIMEOUT, client.session(tokio_stream::empty())).await {
                if answer.is_ok() {
                    return route;
                }
                sleep(SEARCH_INTERVAL).await;
            }
        }
        sleep(SEARCH_INTERVAL).await;
    }
}
