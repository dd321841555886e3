//! The web console in a real browser. The scripts are in `controller/console/browser-tests`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use stor_tests::{cluster, wait};

fn run_script(name: &str) -> anyhow::Result<()> {
    cluster::with(|cluster| run_on(cluster, name))
}

fn run_on(cluster: &cluster::Cluster, name: &str) -> anyhow::Result<()> {
    let link = wait::that(wait::LONG, "quickstart prints a login link", || {
        let welcome = cluster.quickstart_output();
        let link = welcome
            .split_whitespace()
            .find(|word| word.contains("/ui/login?link="));
        Ok(link.map(ToOwned::to_owned).ok_or(welcome))
    })?;
    let address = format!("127.0.0.1:{}", cluster.port("c1")?);
    browse(cluster, &address, name, &[("STOR_TEST_LOGIN_LINK", &link)])
}

/// Runs a script against the controller at `address`, with the cluster's `admin.token`.
pub(crate) fn browse(
    cluster: &cluster::Cluster,
    address: &str,
    name: &str,
    variables: &[(&str, &str)],
) -> anyhow::Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../controller/console/browser-tests")
        .join(name);
    let path = std::env::var("PATH")?;
    let status = Command::new("node")
        .arg(script)
        .env("PATH", format!("{}:{path}", cluster.program("").display()))
        .env("STOR_URL", format!("https://{address}"))
        .env("STOR_TOKEN_FILE", cluster.dir().join("admin.token"))
        .env("STOR_TEST_DIRECTORY", cluster.dir())
        .envs(variables.iter().copied())
        .status()
        .context("cannot run node; tests/install-tools installs it")?;
    ensure!(status.success(), "{name} failed");
    Ok(())
}

#[test]
fn everyday_work_and_roles() -> anyhow::Result<()> {
    run_script("everyday.mjs")
}

#[test]
fn pages_follow_failures_and_recovery() -> anyhow::Result<()> {
    run_script("failures.mjs")
}

#[test]
fn every_page_and_form_renders() -> anyhow::Result<()> {
    run_script("tour.mjs")
}

#[test]
fn login_through_an_openid_provider() -> anyhow::Result<()> {
    run_script("login.mjs")
}

#[test]
fn login_through_glewlwyd() -> anyhow::Result<()> {
    run_script("glewlwyd.mjs")
}

#[test]
fn forms_change_only_what_was_edited() -> anyhow::Result<()> {
    run_script("edit.mjs")
}

#[test]
fn a_stale_form_changes_nothing() -> anyhow::Result<()> {
    run_script("stale.mjs")
}

#[test]
fn actions_on_several_volumes() -> anyhow::Result<()> {
    run_script("bulk.mjs")
}

#[test]
fn volumes_are_known_by_their_claims() -> anyhow::Result<()> {
    run_script("claims.mjs")
}

#[test]
fn maintenance_shows_its_progress() -> anyhow::Result<()> {
    run_script("maintenance.mjs")
}

#[test]
fn another_controller_is_offered() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| run_on(cluster, "controllers.mjs"))
}
