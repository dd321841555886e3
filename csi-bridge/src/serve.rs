//! The gRPC servers that Kubernetes calls over unix sockets.

use std::io;
use std::path::Path;

use anyhow::Context as _;
use stor_proto::csi::controller_server::ControllerServer;
use stor_proto::csi::group_controller_server::GroupControllerServer;
use stor_proto::csi::identity_server::IdentityServer;
use stor_proto::csi::node_server::NodeServer;
use stor_proto::csi::snapshot_metadata_server::SnapshotMetadataServer;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::transport::server::Router;

use crate::controller::Controller;
use crate::identity::Identity;
use crate::node::Node;
use crate::signals::termination;

/// Maximum number of concurrent calls per connection. Further calls wait.
const MAX_CONCURRENT_CALLS: usize = 64;

/// Serves the controller plugin. On SIGTERM, returns after the calls in progress have completed.
pub(crate) async fn controller(endpoint: &Path, driver: &str, controller: Controller) -> anyhow::Result<()> {
    let router = Server::builder()
        .concurrency_limit_per_connection(MAX_CONCURRENT_CALLS)
        .add_service(IdentityServer::new(Identity::new(driver, controller.clone())))
        .add_service(GroupControllerServer::new(controller.clone()))
        .add_service(SnapshotMetadataServer::new(controller.clone()))
        .add_service(ControllerServer::new(controller));
    serve(endpoint, router).await
}

/// Serves the node plugin.
pub(crate) async fn node(endpoint: &Path, driver: &str, node: Node) -> anyhow::Result<()> {
    let router = Server::builder()
        .concurrency_limit_per_connection(MAX_CONCURRENT_CALLS)
        .add_service(IdentityServer::new(Identity::new(driver, node.clone())))
        .add_service(NodeServer::new(node));
    serve(endpoint, router).await
}

async fn serve(endpoint: &Path, router: Router) -> anyhow::Result<()> {
    let listener = listen(endpoint).with_context(|| format!("cannot listen on {}", endpoint.display()))?;
    let terminated = termination()?;
    tracing::info!(socket = %endpoint.display(), version = env!("CARGO_PKG_VERSION"), "listening");
    let shutdown = async move {
        terminated.await;
        tracing::info!("shutting down after the calls in progress complete");
    };
    router
        .serve_with_incoming_shutdown(UnixListenerStream::new(listener), shutdown)
        .await?;
    Ok(())
}

/// Binds the socket, after removing any stale socket file left by a killed process.
fn listen(path: &Path) -> io::Result<UnixListener> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)?;
    }
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    UnixListener::bind(path)
}
