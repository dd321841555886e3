//! A setup replaces nothing: no settings, no other cluster's state and no other machine's name.

use anyhow::{Context as _, ensure};
use stor_tests::wait;

use super::machine::Site;

#[test]
fn name_of_another_machine_is_refused_until_an_administrator_hands_it_over() -> anyhow::Result<()> {
    let site = Site::new()?;
    let (n1, n2, twin) = (site.machine(1)?, site.machine(2)?, site.machine(3)?);
    let line = format!("{} --role storage", n1.init("")?);
    n2.expect(0, &line)?;
    twin.write("proc/sys/kernel/hostname", "n2")?;
    let same_address = format!("{line} --address 127.0.0.2");
    for line in [&line, &same_address] {
        twin.fails(4, line, "the name n2 belongs to another machine")?;
    }
    n2.fails(4, &format!("{line} --name other"), "already node n2")?;
    n2.kill("stor-satellite")?;
    wait::until(wait::LONG, "n2 is offline", || {
        Ok(n1.list("node list", &["state"])? == ["offline", "online"])
    })?;
    twin.fails(4, &same_address, "storctl node token n2")?;
    ensure!(twin.configuration_files().is_empty());
    twin.write("etc/stor/node.token", &n1.expect(0, "storctl node token n2")?)?;
    twin.expect(0, &same_address)?;
    ensure!(n1.list("node list", &["state"])? == ["online"; 2]);
    Ok(())
}

#[test]
fn other_clusters_and_bad_tokens_are_refused() -> anyhow::Result<()> {
    let site = Site::new()?;
    let (n1, n2, n3) = (site.machine(1)?, site.machine(2)?, site.machine(3)?);
    let (line, other_line) = (n1.init("")?, n2.init("")?);
    n2.fails(4, &line, "belongs to another cluster")?;
    n3.expect(0, &format!("{line} --role client"))?;
    n3.fails(4, &other_line, "belongs to another cluster")?;
    n3.fails(4, "storctl init", "belongs to another cluster")?;
    n3.fails(4, &format!("{line} --role storage"), "data_listen")?;

    let n4 = site.machine(4)?;
    let (token, command) = line
        .trim_start_matches("echo ")
        .split_once(" | ")
        .context("no token")?;
    n4.fails(2, command, "a token is required")?;
    n4.fails(2, &format!("{command} --token x{token}"), "invalid API token")?;
    let other_token = other_line.split(' ').nth(1).context("no token")?;
    n4.fails(
        6,
        &format!("{command} --token {other_token}"),
        "cannot verify the TLS certificate",
    )?;
    let name = n1.list("token list", &["name"])?.concat();
    n4.write(
        "viewer",
        &n1.expect(0, "storctl token create viewer --role viewer")?,
    )?;
    n4.fails(
        5,
        &format!("{command} --token-file $STOR_TEST_ROOT/viewer"),
        "storctl init",
    )?;
    n1.expect(0, &format!("storctl token delete {name} --yes"))?;
    n4.fails(5, &line, "storctl init")?;
    ensure!(n4.configuration_files().is_empty());
    Ok(())
}

#[test]
fn existing_settings_are_kept() -> anyhow::Result<()> {
    let site = Site::new()?;
    let n1 = site.machine(1)?;
    let path = "etc/stor/controller.toml";
    let settings = format!(
        "name = 'c1'\ndir = '{}'\npeer-listen = '127.0.0.1:{}'\napi_listen = '127.0.0.1:{}'\nscrub_days = 7\n",
        n1.path("var/lib/stor/controller").display(),
        n1.port,
        n1.port + 1
    );
    n1.write(path, &settings)?;
    n1.fails(4, "storctl init --name n1", "Its key name is \"c1\"")?;
    n1.fails(4, "storctl init --address 127.0.0.7", "has other settings")?;
    let busy = std::net::TcpListener::bind(("127.0.0.1", n1.port + 2))?;
    n1.fails(4, "storctl init", "cannot listen on")?;
    drop(busy);
    n1.write("fail", "docker image inspect stor")?;
    n1.fails(1, "storctl init --runtime docker", "docker load")?;
    ensure!(!n1.path("var").exists() && n1.configuration_files() == ["controller.toml"]);
    n1.init("")?;
    ensure!(n1.read(path) == settings && n1.list("node list", &["name"])? == ["c1"]);
    Ok(())
}
