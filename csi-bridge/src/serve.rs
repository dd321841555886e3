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
use tokio::sync::Notify;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::transport::server::Router;

use crate::controller::Controller;
use crate::identity::Identity;
use crate::node::Node;
use crate::signals::termination;

/// Maximum number of concurrent calls per connection. Further calls wait.
const MAX_CONCURRENT_CALLS: usize = 64;

/// Serves the controller plugin. On SIGTERM, returns after the calls in progress have completed. When `cut_off` is
/// notified, closes all connections in the same way, and accepts new ones.
pub(crate) async fn controller(
    endpoint: &Path,
    driver: &str,
    controller: &Controller,
    cut_off: &Notify,
) -> anyhow::Result<()> {
    loop {
        let router = Server::builder()
            .concurrency_limit_per_connection(MAX_CONCURRENT_CALLS)
            .add_service(IdentityServer::new(Identity::new(driver, controller.clone())))
            .add_service(GroupControllerServer::new(controller.clone()))
            .add_service(SnapshotMetadataServer::new(controller.clone()))
            .add_service(ControllerServer::new(controller.clone()));
        tokio::select! {
            result = serve(endpoint, router) => return result,
            () = cut_off.notified() => {
                tracing::warn!("this pod cannot reach Stor; disconnecting its sidecars, so that another pod's take over");
            }
        }
    }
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hyper_util::rt::TokioIo;
    use stor_proto::csi::GetPluginInfoRequest;
    use stor_proto::csi::identity_client::IdentityClient;
    use tokio::net::UnixStream;
    use tokio::sync::watch;

    use super::*;
    use crate::controller::{ApiClient, Options};

    #[tokio::test]
    async fn sidecar_loses_its_connection_when_the_pod_is_cut_off() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("csi.sock");
        let stor = ApiClient::at(format!("unix:{}/absent.sock", directory.path().display()));
        let options = Options {
            fence_timeout: Duration::ZERO,
            topology: false,
            max_volumes: None,
        };
        let (plugin, cut_off) = (
            Controller::new(stor, "kc1".to_owned(), options, None),
            Notify::new(),
        );
        let (path, dials) = (socket.clone(), watch::Sender::new(0));
        let dialed = dials.subscribe();
        let connector = tower::service_fn(move |_| {
            dials.send_modify(|count| *count += 1);
            let path = path.clone();
            async move { UnixStream::connect(path).await.map(TokioIo::new) }
        });
        let endpoint = tonic::transport::Endpoint::from_static("http://localhost");
        let mut sidecar = IdentityClient::new(endpoint.connect_with_connector_lazy(connector));
        let calls = async {
            sidecar.get_plugin_info(GetPluginInfoRequest {}).await.unwrap();
            cut_off.notify_one();
            while sidecar.get_plugin_info(GetPluginInfoRequest {}).await.is_err() || *dialed.borrow() < 2 {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            biased;
            served = controller(&socket, "stor", &plugin, &cut_off) => panic!("{served:?}"),
            result = tokio::time::timeout(Duration::from_mins(1), calls) => result.unwrap(),
        }
    }
}
