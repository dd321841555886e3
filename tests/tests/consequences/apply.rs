//! What `apply`, `diff` and `dump` say about the state that a file declares.

use anyhow::ensure;
use stor_tests::cluster::{self, Cluster};

use super::{json, run_all, with_file};

fn expect(cluster: &Cluster, line: &str, text: &str, status: i32, words: &str) -> anyhow::Result<()> {
    let found = with_file(cluster, line, text)?;
    ensure!(
        found.0 == status && found.1.contains(words),
        "{line} of {text}: {found:?}"
    );
    Ok(())
}

#[test]
fn diff_is_empty_only_if_the_volumes_follow_their_class() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(
            cluster,
            "class create gold --replicas 1
             volume create declared 4Mi --class gold
             volume create other 4Mi --class gold",
        )?;
        let text = "classes: [{name: gold, replicas: 2, keep_deleted: 1 week}]\n\
                    volumes: [{name: declared, size: 4Mi, class: gold}]";
        expect(cluster, "apply", text, 4, "--allow leaves-volumes-behind")?;
        expect(
            cluster,
            "apply --allow leaves-volumes-behind",
            text,
            0,
            "replicas: 1 -> 2",
        )?;
        let replicas = |name| {
            anyhow::Ok(
                json(cluster, &format!("volume describe {name}"))?["replicas"]
                    .as_array()
                    .map(Vec::len),
            )
        };
        ensure!([replicas("declared")?, replicas("other")?] == [Some(2), Some(1)]);
        expect(cluster, "diff", text, 1, "its earlier rules: other;")?;
        run_all(cluster, "volume set other --class gold")?;
        ensure!(with_file(cluster, "diff", text)? == (0, String::new()));
        cluster.wait_healthy()
    })
}

#[test]
fn mistakes_and_omissions_are_named() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(
            cluster,
            "remote create r file://{dir}/remote
             volume create db 4Mi
             backup create db@last --remote r
             volume delete db --snapshots --yes
             webhook create w http://127.0.0.1:9/",
        )?;
        // There is no terminal, as in a pipeline.
        let refused_unless_allowed = |text: &str, consequence: &str, words: &str| {
            expect(cluster, "apply", text, 4, words)?;
            expect(cluster, &format!("apply --allow {consequence}"), text, 0, words)
        };
        expect(
            cluster,
            "apply",
            "tenants: [{name: t, max_bandwidth: 200}]",
            4,
            "--allow interrupts-io",
        )?;
        expect(cluster, "apply", "classes: [{name: c, pool: typo}]", 4, "typo")?;
        let volume = "volumes: [{name: db, size: 4Mi}]";
        refused_unless_allowed(volume, "reduces-backups", "has backups under this name")?;
        refused_unless_allowed(
            "tenants: [{name: t, max_bandwidth: 32Ki}]",
            "interrupts-io",
            "its I/O",
        )?;
        run_all(
            cluster,
            "volume set db --property stor/keep-deleted=1d\nvolume delete db --yes",
        )?;
        refused_unless_allowed(volume, "reduces-backups", "the trash has an earlier volume db")?;
        let (_, _, notes) = cluster.storctl(&["dump"])?;
        ensure!(notes.contains("omitted webhooks"), "{notes}");
        run_all(cluster, "webhook delete w --yes")
    })
}
