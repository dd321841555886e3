//! The gRPC servers that Kubernetes calls over unix sockets.

use std::io;
use std::path::Path;

use anyhow::Context as _;
use futures_util::TryStreamExt as _;
use stor_proto::csi::controller_server::ControllerServer;
use stor_proto::csi::group_controller_server::GroupControllerServer;
use stor_proto::csi::identity_server::IdentityServer;
use stor_proto::csi::node_server::NodeServer;
use stor_proto::csi::snapshot_metadata_server::SnapshotMetadataServer;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Notify;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::transport::server::Router;

use crate::controller::Controller;
use crate::identity::Identity;
use crate::node::Node;
use crate::sidecars::Sidecars;
use crate::signals::termination;

/// Maximum number of concurrent calls per connection. Further calls wait.
const MAX_CONCURRENT_CALLS: usize = 64;

/// Serves the controller plugin. On SIGTERM, returns after the calls in progress have completed. When `cut_off` is
/// notified, terminates the sidecars, closes all connections in the same way, and accepts new ones.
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
        let sidecars = Sidecars::default();
        tokio::select! {
            result = serve(endpoint, router, |connection| sidecars.add(connection)) => return result,
            () = cut_off.notified() => {
                tracing::warn!("this pod cannot reach Stor; disconnecting its sidecars, so that another pod's take over");
                sidecars.terminate();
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
    serve(endpoint, router, |_| {}).await
}

async fn serve(endpoint: &Path, router: Router, on_accept: impl Fn(&UnixStream)) -> anyhow::Result<()> {
    let listener = listen(endpoint).with_context(|| format!("cannot listen on {}", endpoint.display()))?;
    let terminated = termination()?;
    tracing::info!(socket = %endpoint.display(), version = env!("CARGO_PKG_VERSION"), "listening");
    let shutdown = async move {
        terminated.await;
        tracing::info!("shutting down after the calls in progress complete");
    };
    let connections = UnixListenerStream::new(listener).inspect_ok(on_accept);
    router.serve_with_incoming_shutdown(connections, shutdown).await?;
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
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Stdio;
    use std::time::Duration;

    use hyper_util::rt::TokioIo;
    use stor_proto::csi::GetPluginInfoRequest;
    use stor_proto::csi::identity_client::IdentityClient;
    use tokio::io::AsyncReadExt as _;
    use tokio::sync::watch;

    use super::*;
    use crate::controller::{ApiClient, Options};

    fn plugin(directory: &Path) -> Controller {
        let stor = ApiClient::at(format!("unix:{}/absent.sock", directory.display()));
        let options = Options {
            fence_timeout: Duration::ZERO,
            topology: false,
            max_volumes: None,
        };
        Controller::new(stor, "kc1".to_owned(), options, None)
    }

    /// The stand-in prints a line when the plugin has greeted it, and then ignores its connection.
    #[tokio::test]
    async fn idle_sidecar_is_terminated_when_the_pod_is_cut_off() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("csi.sock");
        let (plugin, cut_off) = (plugin(directory.path()), Notify::new());
        let script = "import socket, sys, time\n\
            s = socket.socket(socket.AF_UNIX); s.connect(sys.argv[1]); s.recv(1); print(flush=True); time.sleep(600)";
        let exit = async {
            let mut command = tokio::process::Command::new("python3");
            command.args(["-c", script]).arg(&socket);
            let mut sidecar = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
            sidecar.stdout.as_mut().unwrap().read_u8().await.unwrap();
            cut_off.notify_one();
            sidecar.wait().await.unwrap()
        };
        tokio::select! {
            biased;
            served = controller(&socket, "stor", &plugin, &cut_off) => panic!("{served:?}"),
            exit = tokio::time::timeout(Duration::from_mins(1), exit) => assert_eq!(exit.unwrap().signal(), Some(15)),
        }
    }

    #[tokio::test]
    async fn sidecar_loses_its_connection_when_the_pod_is_cut_off() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("csi.sock");
        let (plugin, cut_off) = (plugin(directory.path()), Notify::new());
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
