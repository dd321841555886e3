//! Clusters are formed with one line per machine.

use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, ensure};
use stor_tests::wait;

use super::machine::Site;

#[test]
fn one_line_per_machine_forms_a_cluster_that_outlives_its_first_machine() -> anyhow::Result<()> {
    let site = Site::new()?;
    let [n1, n2, n3, n4, n5] = [1, 2, 3, 4, 5].map(|number| site.machine(number));
    let (n1, n2, n3, n4, n5) = (n1?, n2?, n3?, n4?, n5?);
    let line = n1.init("")?;
    let (token, command) = line
        .trim_start_matches("echo ")
        .split_once(" | ")
        .context("no token")?;
    // The client joins while there is one controller, so it must learn the others.
    n5.expect(0, &format!("STOR_TOKEN={token} {command} --role client"))?;
    for machine in [&n2, &n3, &n4, &n2, &n4, &n5] {
        machine.expect(0, &line)?;
    }
    ensure!(n1.list("controller list", &["name", "online"])? == ["n1 true", "n2 true", "n3 true"]);
    let nodes = n1.list("node list", &["name", "address", "kind", "state", "properties"])?;
    let expected = [1, 2, 3, 4, 5].map(|number| {
        let kind = if number == 5 { "diskless" } else { "storage" };
        format!("n{number} 127.0.0.{number} {kind} online {{}}")
    });
    ensure!(nodes == expected, "{nodes:?}");
    for machine in [&n1, &n2] {
        ensure!(machine.configuration_files() == ["controller.toml", "satellite.toml"]);
        ensure!(machine.read("calls").matches("useradd").count() == 1);
        for unit in ["controller.service", "satellite.service", "backup.timer"] {
            ensure!(
                machine
                    .read("calls")
                    .contains(&format!("systemctl enable stor-{unit}"))
            );
        }
        for (path, mode) in [
            ("etc/stor", 0o755),
            ("etc/stor/controller.toml", 0o644),
            ("var/lib/stor", 0o755),
        ] {
            ensure!(
                machine.path(path).metadata()?.permissions().mode() & 0o777 == mode,
                "{path}"
            );
        }
    }
    ensure!(
        n4.configuration_files() == ["satellite.toml"] && !n4.read("etc/stor/satellite.toml").contains(token)
    );
    // The token adds new machines, and does nothing else.
    n4.fails(5, &format!("{line} --role controller"), "cannot add a controller")?;
    let url = command.rsplit(' ').next().context("no URL")?;
    for refused in [
        "token create mine --role admin",
        "volume list",
        "node token n2",
        "node set n2 --address 127.0.0.9",
        "node set n2 --property zone=x",
        "controller token n2",
        "controller token n9",
    ] {
        n4.fails(
            5,
            &format!("STOR_TOKEN={token} storctl --url {url} {refused}"),
            "permission denied",
        )?;
    }
    let status = n1.expect(0, "storctl status")?;
    ensure!(status.contains("HEALTH_OK"), "{status}");

    wait::until(wait::LONG, "the client knows the third controller", || {
        Ok(n5
            .read("var/lib/stor/satellite/controllers.json")
            .contains("127.0.0.3"))
    })?;
    n1.kill("stor-controller")?;
    n5.kill("stor-satellite")?;
    let new_line = n2.init("")?;
    ensure!(
        !new_line.contains(token) && new_line.contains("127.0.0.2"),
        "{new_line}"
    );
    n5.expect(0, &new_line)?;
    wait::until(wait::LONG, "the client is connected to the new leader", || {
        Ok(n2
            .list("node list", &["name", "last_seen"])?
            .last()
            .is_some_and(|node| node != "n5 null"))
    })
}

#[test]
fn parallel_joins_add_exactly_two_controllers() -> anyhow::Result<()> {
    let site = Site::new()?;
    let first = site.machine(1)?;
    let line = &first.init("")?;
    let others: Vec<_> = (2..=5)
        .map(|number| site.machine(number))
        .collect::<Result<_, _>>()?;
    std::thread::scope(|scope| {
        let joins: Vec<_> = others
            .iter()
            .map(|machine| scope.spawn(|| machine.expect(0, line)))
            .collect();
        joins
            .into_iter()
            .try_for_each(|join| join.join().ok().context("panicked")?.map(drop))
    })?;
    ensure!(first.list("controller list", &["online"])? == ["true"; 3]);
    ensure!(first.list("node list", &["state", "properties"])? == ["online {}"; 5]);
    Ok(())
}

#[test]
fn container_units_are_installed_and_ipv6_works() -> anyhow::Result<()> {
    if std::net::TcpListener::bind("[::1]:0").is_err() {
        stor_tests::skip::skipped("setup with IPv6", "the loopback interface has no IPv6 address");
        return Ok(());
    }
    let site = Site::new()?;
    let (n1, n2) = (site.machine(1)?, site.machine(2)?);
    let line = n1.init("--address ::1 --name first --runtime docker")?;
    ensure!(
        line.contains(&format!("'https://[::1]:{}'", n1.port + 1)),
        "{line}"
    );
    ensure!(n1.init("")?.ends_with(" --runtime docker"));
    ensure!(
        n1.read("etc/systemd/system/stor-controller.service")
            .contains("docker run")
    );
    n1.fails(
        4,
        "storctl init --runtime podman",
        "set up for the runtime docker",
    )?;

    let line = format!("{} --address ::1", line.replace("docker", "podman"));
    n2.expect(0, &line)?;
    for path in [
        "etc/containers/systemd/stor-controller.container",
        "etc/containers/systemd/stor-satellite.container",
        "etc/systemd/system/stor-engines.service",
        "srv/stor",
    ] {
        ensure!(n2.path(path).exists(), "{path}");
    }
    ensure!(!n2.read("calls").contains("enable stor-satellite"));
    ensure!(n1.list("node list", &["name", "address", "state"])? == ["first ::1 online", "n2 ::1 online"]);
    Ok(())
}

#[test]
fn pool_is_created_on_all_nodes_and_extended_to_new_ones() -> anyhow::Result<()> {
    let site = Site::new()?;
    let (n1, n2, n3) = (site.machine(1)?, site.machine(2)?, site.machine(3)?);
    let line = n1.init("")?;
    // Each satellite runs in its machine's root, so this path names a different directory for each.
    let create = "pool create main --all-nodes --dir /proc/self/cwd/srv/stor";
    ensure!(n1.list(create, &["node", "state"])? == ["n1 ready"]);
    n2.expect(0, &format!("{line} --role storage"))?;
    n3.expect(0, &format!("{line} --role client"))?;
    n1.expect(0, "storctl node create absent 127.0.0.9")?;
    n1.fails(4, &format!("storctl {create}"), "node absent is not online")?;
    ensure!(n1.list("pool list", &["node", "state"])? == ["n1 ready", "n2 ready"]);
    n1.expect(0, "storctl node delete absent")?;
    ensure!(n1.list(create, &["node", "state"])? == ["n1 ready", "n2 ready"]);
    let error = n1.expect(3, "storctl pool create fast --all-nodes --device /dev/none")?;
    ensure!(
        error.contains("node n1: ") && error.contains("node n2: "),
        "{error}"
    );
    Ok(())
}
