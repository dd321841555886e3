//! Network partition with one replica on each side, and a forced attach on the side that does not have the
//! engine.

use std::process::Command;

use anyhow::ensure;
use stor_api::calls;
use stor_tests::cluster::{self, CLIENT, SECOND_CLIENT};
use stor_tests::nemesis::{Partition, Scenario, cuts};
use stor_tests::network::{self, Network};
use stor_tests::{skip, volume, wait};

/// Checks that the API rejects plaintext requests from other machines, because an eavesdropper could read the
/// token.
fn check_remote_api_requires_tls(network: &Network) -> anyhow::Result<()> {
    let (controller, port) = (network.address("n1")?, network::API_PORT);
    let script = format!(
        r"exec 3<>/dev/tcp/{controller}/{port}; printf 'GET /api/v1/nodes HTTP/1.0\r\nAuthorization: Bearer x\r\n\r\n' >&3; cat <&3"
    );
    let output = Command::new("nsenter")
        .arg(format!("--net={}", network.namespace(CLIENT).display()))
        .args(["bash", "-c", &script])
        .output()?;
    let response = String::from_utf8_lossy(&output.stdout);
    ensure!(
        response.starts_with("HTTP/1.0 403") && response.contains("tls-only"),
        "{response}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// One side has the engine and `s2`. The other side has `s1`, the majority of the controllers and the second
/// client node. The clients of both engines keep issuing I/O throughout.
#[test]
fn only_one_engine_serves_after_takeover_in_partition() -> anyhow::Result<()> {
    if let Some(missing) = Network::missing() {
        skip::skipped("takeover during a network partition", &missing);
        return Ok(());
    }
    cluster::with_machines(|cluster| {
        let stage = Scenario::start(cluster, 0, &["s1", "s2"])?;
        let volume = stage.volume();
        let network = cluster.network()?;
        check_remote_api_requires_tls(network)?;
        network.cut(cuts(Partition::Halves(2), CLIENT, &network.machines()))?;
        // From now on, requests to the old engine are allowed to fail.
        stage.workload.supersede();
        let spec = volume::attachment_spec(SECOND_CLIENT, "socket", true);
        wait::that(
            wait::LONG,
            "the forced attach on the majority side succeeds",
            || {
                let result = cluster.run(cluster.client().send(calls::attach(volume.name, &spec)));
                Ok(result.map(drop).map_err(|error| error.to_string()))
            },
        )?;
        stage
            .workload
            .start_clients(&volume.medium(&volume.wait_attached(SECOND_CLIENT)?)?)?;
        stage.workload.wait_for(1000)?;
        let info = volume.wait_membership("s2", false)?;
        println!("{SECOND_CLIENT} serves {:?}", info.replicas);
        ensure!(
            info.attachments.iter().all(|a| a.node == SECOND_CLIENT),
            "{info:?}"
        );
        network.heal_all()?;
        let outcome = stage.finish(SECOND_CLIENT)?;
        let (operations, unknown, max_per_block) = outcome.record.counts();
        println!(
            "{operations} block operations, {unknown} with unknown outcome, at most {max_per_block} on one block"
        );
        Ok(())
    })
}
