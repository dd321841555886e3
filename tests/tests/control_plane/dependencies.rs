//! The services outside the cluster that a controller calls, while they hang, are gone or have moved.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::mpsc;
use std::thread;

use anyhow::ensure;
use stor_tests::cluster::{self, Cluster};
use stor_tests::wait;

use crate::backups::refused;

/// The kernel accepts connections to it, and nothing answers.
fn hung_server() -> anyhow::Result<(TcpListener, String)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    Ok((listener, address))
}

/// Accepts every request, and reports it.
fn answer(listener: TcpListener) -> mpsc::Receiver<()> {
    let (sender, requests) = mpsc::sync_channel(100);
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            _ = stream.read(&mut [0; 8192]);
            _ = stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n");
            _ = sender.try_send(());
            _ = stream.read_to_end(&mut Vec::new());
        }
    });
    requests
}

fn create_webhook(cluster: &Cluster, name: &str, address: &str) -> anyhow::Result<String> {
    cluster.storctl_line(&format!("webhook create {name} http://{address}/"))
}

#[test]
fn webhook_that_hangs_or_is_gone_stops_no_other() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let ((hung, hung_address), (good, good_address)) = (hung_server()?, hung_server()?);
        let delivered = answer(good);
        create_webhook(cluster, "a-hung", &hung_address)?;
        create_webhook(cluster, "b-gone", &hung_server()?.1)?;
        create_webhook(cluster, "c-good", &good_address)?;
        refused(cluster, "webhook test a-hung", "timed out")?;
        refused(cluster, "webhook test b-gone", "refused")?;
        cluster.kill(&["s1"])?;
        delivered.recv_timeout(2 * wait::LONG)?;
        wait::until(wait::LONG, "the status names both receivers", || {
            let status = cluster.storctl_line("status")?;
            Ok(status.contains("a-hung") && status.contains("b-gone"))
        })?;
        ensure!(!cluster.storctl_line("status")?.contains("c-good"));

        let _returned = answer(hung);
        cluster.storctl_line("webhook delete b-gone --yes")?;
        cluster.start_again(&["s1"])?;
        cluster.storctl_line("webhook test a-hung")?;
        cluster.wait_healthy()
    })
}

#[test]
fn login_provider_that_hangs_or_is_gone_is_named() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let (hung, address) = hung_server()?;
        let set = format!("oidc set --issuer https://{address} --client-id stor --map storage=admin");
        refused(cluster, &set, "timed out")?;
        drop(hung);
        refused(cluster, &set, "refused")
    })
}
