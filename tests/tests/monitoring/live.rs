//! The metrics pages of a cluster with an attached volume, a tenant and a node that is down.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use anyhow::{Context as _, ensure};
use stor_tests::cluster::{self, Cluster};
use stor_tests::volume::{self, Volume};
use stor_tests::{http, wait};

use super::{parsed, texts};
use crate::mirrors::{PRIMARY_METRICS, STANDBY_METRICS};

/// Thin pools need a virtual machine. `kernel::thin_full` reads these metrics there.
const THIN_POOLS_ONLY: [&str; 2] = [
    "stor_pool_metadata_capacity_bytes",
    "stor_pool_metadata_used_bytes",
];
/// The labels of the public page. Only `node` and `pool` hold names.
const PUBLIC_LABELS: [&str; 7] = ["code", "node", "pool", "severity", "state", "status", "task"];

/// The value of the first series that starts with `prefix`.
fn value(page: &str, prefix: &str) -> Option<f64> {
    let line = page.lines().find(|line| line.starts_with(prefix))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// Waits until each of the series is positive, and returns the page.
fn wait_positive(cluster: &Cluster, controller: &str, path: &str, series: &[&str]) -> anyhow::Result<String> {
    wait::that(wait::LONG, "the metrics have the expected series", || {
        let page = http::request(&cluster.socket(controller), "GET", path, "")?.body;
        Ok(
            match series
                .iter()
                .find(|series| !value(&page, series).is_some_and(|value| value > 0.0))
            {
                Some(series) => Err(format!("no positive {series} in {page}")),
                None => Ok(page),
            },
        )
    })
}

#[test]
fn metrics_pass_promtool_cover_the_queries_and_survive_a_leader_change() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        volume.fill(&volume.attach_socket()?, 64)?;
        for tenant in ["alpha", "beta"] {
            cluster.storctl_line(&format!("tenant create {tenant} --quota 1Ti"))?;
            cluster.storctl_line(&format!(
                "node create {tenant}-node 127.0.0.1 --diskless --tenant {tenant}"
            ))?;
            cluster.storctl_line(&format!(
                "volume create {tenant}-volume 4Mi --replicas 1 --tenant {tenant}"
            ))?;
        }
        let leader = cluster.leader()?;
        let measured = [
            "stor_tenant_provisioned_bytes{tenant=\"alpha\"",
            "stor_tenant_provisioned_bytes{tenant=\"beta\"",
            "stor_volume_io_latency_seconds_count{volume=\"db1\",node=\"k1\",operation=\"write\"}",
            "stor_volume_io_seconds_total{volume=\"db1\",node=\"k1\"}",
            "stor_replica_io_latency_seconds_count{volume=\"db1\",node=\"s2\",",
        ];
        let private = wait_positive(cluster, &leader, "/api/v1/metrics", &measured)?;
        let public = wait_positive(
            cluster,
            &leader,
            "/metrics",
            &["stor_health_check{code=\"NODE_NEW\""],
        )?;
        lint(cluster, &public)?;
        lint(cluster, &private)?;
        queries_name_existing_metrics(&format!("{public}{private}"))?;
        public_page_names_only_own_nodes_and_pools(&public)?;
        tenant_sees_only_its_own_objects(cluster)?;
        offline_node_keeps_its_series_after_a_leader_change(cluster, &leader)
    })
}

fn lint(cluster: &Cluster, page: &str) -> anyhow::Result<()> {
    let path = cluster.scratch().join("metrics.txt");
    fs::write(&path, page)?;
    let output = Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(fs::File::open(path)?)
        .output();
    let output = output.context("cannot run promtool; tests/install-tools installs it")?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

fn metric_names(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("stor_"))
}

fn queries_name_existing_metrics(pages: &str) -> anyhow::Result<()> {
    let samples = pages.lines().filter(|line| !line.starts_with('#'));
    let existing: BTreeSet<&str> = samples
        .flat_map(metric_names)
        .chain(THIN_POOLS_ONLY)
        .chain(PRIMARY_METRICS)
        .chain(STANDBY_METRICS)
        .collect();
    for file in ["alerts.yml", "dashboard.json"] {
        let content = parsed(file)?;
        let queries = texts(&content, "expr")
            .into_iter()
            .chain(texts(&content, "query"));
        let used: BTreeSet<&str> = queries.flat_map(metric_names).collect();
        let unknown: Vec<_> = used.difference(&existing).collect();
        ensure!(!used.is_empty() && unknown.is_empty(), "{file} uses {unknown:?}");
    }
    Ok(())
}

fn public_page_names_only_own_nodes_and_pools(page: &str) -> anyhow::Result<()> {
    let pairs = page
        .lines()
        .filter_map(|line| line.split_once('{'))
        .flat_map(|(_, labels)| labels.split(','));
    let labels: BTreeSet<&str> = pairs.filter_map(|pair| pair.split('=').next()).collect();
    ensure!(labels == PUBLIC_LABELS.into(), "{labels:?}");
    for name in ["db1", "alpha", "beta"] {
        ensure!(!page.contains(name), "{name} is in {page}");
    }
    Ok(())
}

fn tenant_sees_only_its_own_objects(cluster: &Cluster) -> anyhow::Result<()> {
    let token = cluster.storctl_line("tenant token alpha")?.trim().parse()?;
    let options = stor_api::client::Options {
        urls: vec![format!("https://127.0.0.1:{}", cluster.port("c2")?)],
        token_file: None,
        ca_file: None,
        timeout: wait::LONG,
    };
    let client = stor_api::client::Client::with_token(&options, &token)?;
    let page = cluster.run(client.volume_metrics())?;
    ensure!(
        value(&page, "stor_volume_size_bytes{volume=\"alpha-volume\"").is_some(),
        "{page}"
    );
    ensure!(
        value(&page, "stor_tenant_node_online{node=\"alpha-node\"").is_some(),
        "{page}"
    );
    let mut labelled = page.lines().filter(|line| line.contains('{'));
    ensure!(labelled.all(|line| line.contains("tenant=\"alpha\"")), "{page}");
    Ok(())
}

fn offline_node_keeps_its_series_after_a_leader_change(cluster: &Cluster, old: &str) -> anyhow::Result<()> {
    cluster.kill(&["s3", old])?;
    let new = wait::that(wait::LONG, "another controller leads", || {
        let leader = cluster.leader()?;
        Ok(if leader == old { Err(leader) } else { Ok(leader) })
    })?;
    let series = [
        "stor_health_check{code=\"NODE_OFFLINE\"",
        "stor_health_status",
        "stor_controllers_offline",
        "stor_node_online{node=\"s1\"}",
    ];
    let page = wait_positive(cluster, &new, "/metrics", &series)?;
    ensure!(page.contains("stor_node_online{node=\"s3\"} 0\n"), "{page}");
    cluster.start_again(&["s3", old])
}
