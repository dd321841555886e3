//! `storctl dump`, `diff` and `apply` on two clusters.

use std::fs;

use anyhow::ensure;
use stor_tests::cluster::{self, Cluster};

/// Each object comes before those that it needs. `HERE` is a directory of the cluster.
const CONFIGURATION: &str = "
schedules:
  - {name: yearly, cron: 0 2 1 1 *, volume: db, remote: vault, keep: 2, paused: yes}
volumes:
  - {name: db, size: 4Mi, class: gold, tenant: team, iops: 500, properties: {stor/schedule: yearly}}
  - {name: own, size: 4Mi, replicas: 1, pool: extra, protected: true, key_file: secret}
classes:
  - {name: gold, tags: [nvme], spread: rack, sector_size: 512, scrub_days: 0, max_iops: 900}
pools:
  - {name: extra, node: s1, dir: HERE/p1, tags: [nvme], overprovision: 2.5}
  - {name: extra, node: s2, dir: HERE/p2, tags: [nvme]}
nodes:
  - {name: s1, properties: {rack: 010, old: x}}
  - {name: s2, properties: {rack: no}}
remotes:
  - {name: vault, url: 'file://HERE/vault', tenants: [team], passphrase_file: secret}
tenants:
  - {name: team, quota: 4Mi, max_bandwidth: 100MB/s}
";

/// Runs `diff` or `apply`, which must end with `status`, and returns all output.
fn run(cluster: &Cluster, verb: &str, text: &str, status: i32) -> anyhow::Result<String> {
    let here = cluster.scratch();
    for directory in ["p1", "p2", "vault"] {
        fs::create_dir_all(here.join(directory))?;
    }
    fs::write(here.join("secret"), "correct horse battery staple\n")?;
    let file = here.join("cluster.yaml");
    let text = text.replace("CLUSTER", &cluster.dir().to_string_lossy());
    fs::write(&file, text.replace("HERE", &here.to_string_lossy()))?;
    let (code, out, err) = cluster.storctl(&[verb, "-f", &file.to_string_lossy()])?;
    ensure!(code == status, "{verb} ended with {code}: {out}{err}");
    Ok(out + &err)
}

fn dump(cluster: &Cluster) -> anyhow::Result<String> {
    let (code, out, err) = cluster.storctl(&["dump"])?;
    ensure!(code == 0 && !out.contains("horse"), "{out}{err}");
    let out = out.replace(&*cluster.dir().to_string_lossy(), "CLUSTER");
    Ok(out.replace(&*cluster.scratch().to_string_lossy(), "HERE"))
}

fn converge(cluster: &Cluster, text: &str) -> anyhow::Result<()> {
    run(cluster, "diff", text, 1)?;
    run(cluster, "apply", text, 0)?;
    let output = run(cluster, "diff", text, 0)?;
    ensure!(
        output.lines().all(|line| line.ends_with("are not compared")),
        "{output}"
    );
    ensure!(run(cluster, "apply", text, 0)?.starts_with("0 created, 0 updated"));
    Ok(())
}

#[test]
fn a_dump_reproduces_the_configuration_on_a_new_cluster() -> anyhow::Result<()> {
    let mut saved = String::new();
    cluster::with(|cluster| {
        // Only the controller finds this error, in the object that is created last.
        let before = dump(cluster)?;
        let error = run(cluster, "apply", &CONFIGURATION.replace("0 2 1", "0 25 1"), 2)?;
        ensure!(error.contains("cluster.yaml:3: schedule yearly"), "{error}");
        ensure!(dump(cluster)? == before);

        converge(cluster, CONFIGURATION)?;
        let edited = CONFIGURATION
            .replace("4Mi", "8Mi")
            .replace("replicas: 1", "replicas: 2")
            .replace("volume: db", "class: gold")
            .replace(", scrub_days: 0", "")
            .replace(", old: x", "");
        converge(cluster, &edited)?;
        run(cluster, "apply", CONFIGURATION, 4)?;
        saved = dump(cluster)?;
        cluster.wait_healthy()
    })?;
    cluster::with(|cluster| {
        let before = dump(cluster)?;
        ensure!(run(cluster, "apply", &saved, 2)?.contains("it is encrypted"));
        ensure!(dump(cluster)? == before);
        let with_secrets = saved
            .replace("name: own\n", "name: own\n    key_file: secret\n")
            .replace("name: vault\n", "name: vault\n    passphrase_file: secret\n");
        converge(cluster, &with_secrets)?;
        ensure!(run(cluster, "diff", &saved, 0)?.is_empty());
        ensure!(dump(cluster)? == saved);

        let broken = "pools: [{name: bad, node: s1, dir: HERE/secret/x}]";
        for _ in 0..2 {
            ensure!(run(cluster, "apply", broken, 1)?.contains("cannot use pool bad on s1"));
        }
        let deleted = cluster.storctl(&["pool", "delete", "bad", "--node", "s1", "--yes"])?;
        ensure!(deleted.0 == 0, "{deleted:?}");
        Ok(())
    })
}
