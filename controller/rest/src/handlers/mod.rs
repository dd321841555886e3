//! The handlers of all API operations. The `mod.rs` of each folder has the table of its routes.

pub(crate) mod access;
mod backups;
pub(crate) mod cluster;
mod node;
pub(crate) mod openapi;
mod pool;
mod snapshot;
mod volume;

use std::sync::{Arc, LazyLock};

use crate::auth::authorize::Operation;
use crate::extract::Body;
use crate::routes::content::{AnyObject, Octets, Pem, Text};
use crate::routes::{Endpoint, routes};
use crate::server::leader_proxy::LeaderProxy;
use access::login;
use cluster::{backup, metrics, probes};

/// The operations that the leader handles, sorted by path.
pub(crate) static OPERATIONS: LazyLock<Vec<Operation>> = LazyLock::new(|| {
    let mut all: Vec<_> = leader_routes().iter().filter_map(Endpoint::operation).collect();
    all.sort_by(|a, b| a.path.cmp(&b.path));
    all
});

/// Returns the routes that the leader handles.
pub(crate) fn leader_routes() -> Vec<Endpoint<()>> {
    let tables = [
        node::routes,
        pool::routes,
        volume::routes,
        snapshot::routes,
        backups::routes,
        access::routes,
        cluster::routes,
    ];
    tables.into_iter().flat_map(|table| table()).collect()
}

// Every controller handles these itself, and their handlers check the role.
routes! { local_routes() -> Arc<LeaderProxy>;
    "tokens" {
        /// List the ways to log in.
        login_methods: GET "login" [] login::methods -> 200 LoginMethods;
        /// Take a step of a login through the OpenID provider.
        ///
        /// The first step returns the provider's page. The second takes the browser's return, and starts a session.
        login_step: POST "login" [] login::step(Body<LoginRequest>) -> 200 Login;
    }
    "controller" {
        /// Download a backup of the catalogue. It contains every change that was acknowledged before the request.
        controller_backup: GET "backup" [Admin] backup::download
            -> 200 Octets<backup::Backup> = "Input for `stor-controller init --restore`. It ends with a checksum, which detects an \
                incomplete download";
        /// Get the controller and cluster metrics in the Prometheus text format.
        controller_metrics: GET "/metrics" [] metrics::of_controller -> 200 Text;
        /// Check that the controller process is running.
        controller_alive: GET "/healthz" [] probes::alive -> 200 Text;
        /// Check that the controller is in contact with a leader and can serve requests.
        controller_ready: GET "/readyz" [] probes::ready -> 200 Text
            | 503 Text = "The reason why the controller is not ready";
        /// Get the OpenAPI document.
        controller_openapi: GET "openapi.json" [] probes::openapi -> 200 AnyObject = "This document";
        /// Get the certificate of the cluster CA, or of both CAs during a rotation.
        ///
        /// Clients that have no CA fingerprint from a token use it to verify the controllers.
        controller_authority: GET "/ca.pem" [] probes::authority -> 200 Pem;
    }
}
