//! The usage of tenants, compared with known writes.

use anyhow::{Context as _, ensure};
use stor_api::objects::{Page, Usage};
use stor_tests::cluster::{CLIENT, Cluster, Setup};
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::tenant;
use crate::backups::{Target, noise};

const MIB: u64 = 1 << 20;
/// The size of each request, which no layer splits or merges.
const REQUEST: u64 = 64 << 10;

/// Writes the MiB in `range`, and reads the first half of them.
fn write(cluster: &Cluster, name: &str, range: std::ops::Range<u64>) -> anyhow::Result<()> {
    let volume = Volume::of(cluster, name);
    volume.wait_in_sync()?;
    let mut handle = volume.attach_socket()?.open()?;
    for request in range.start * MIB / REQUEST..range.end * MIB / REQUEST {
        let mut data = noise(request + name.len() as u64 * 1000, REQUEST);
        handle.write(request * REQUEST, &data)?;
        if request % 2 == 0 {
            handle.read(request * REQUEST, &mut data)?;
        }
    }
    handle.flush()?;
    drop(handle);
    volume.detach(CLIENT)
}

fn report(cluster: &Cluster, options: &str) -> anyhow::Result<Vec<Usage>> {
    let text = cluster.storctl_line(&format!("tenant usage -o json {options}"))?;
    Ok(serde_json::from_str::<Page<Usage>>(&text)?.items)
}

/// Waits until each row has its provisioned, used, snapshot and written MiB within 5 %.
fn expect(cluster: &Cluster, expected: &[(&str, [u64; 4])]) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("the usage is {expected:?}"), || {
        let rows = report(cluster, "")?;
        let is_near = |found: u64, wanted: u64| found.abs_diff(wanted) <= wanted / 20;
        let matches = |(row, (key, [provisioned, used, snapshots, written])): (&Usage, &(&str, [u64; 4]))| {
            format!("{} {}", row.tenant, row.namespace) == *key
                && row.provisioned_bytes == provisioned * MIB
                && is_near(row.used_bytes, used * MIB)
                && row.snapshot_bytes.abs_diff(snapshots * MIB) <= (snapshots * MIB / 20).max(MIB / 4)
                && is_near(row.written_bytes, written * MIB)
                && is_near(row.writes, written * MIB / REQUEST)
                && is_near(row.read_bytes, written * MIB / 2)
        };
        let is_right = rows.len() == expected.len() && rows.iter().zip(expected).all(matches);
        Ok(if is_right {
            Ok(())
        } else {
            Err(format!("{rows:?}"))
        })
    })
}

/// Writes, snapshots, clones and deletes volumes with two replicas. `interrupt` runs while I/O is not yet recorded.
pub(crate) fn shared_blocks_count_once(
    cluster: &Cluster,
    pool: &str,
    interrupt: impl Fn() -> anyhow::Result<()>,
) -> anyhow::Result<String> {
    let run = |line: &str| cluster.storctl_line(line);
    let (_, of_b) = (tenant(cluster, "a")?, tenant(cluster, "b")?);
    let rules = format!("--replicas 2 --pool {pool}");
    run(&format!("volume create a.db 64Mi --tenant a {rules}"))?;
    run("volume set a.db --property kubernetes/namespace=shop")?;
    write(cluster, "a.db", 0..24)?;
    for name in ["a.db@first", "a.db@second"] {
        run(&format!("snapshot create {name}"))?;
    }
    // The two snapshots share what is overwritten, so it is exclusive to neither.
    write(cluster, "a.db", 0..8)?;
    interrupt()?;
    run("snapshot grant a.db@first b")?;
    for (name, owner) in [("a.copy", "a"), ("b.vm", "b")] {
        run(&format!(
            "volume create {name} --from-snapshot a.db@first --tenant {owner} {rules}"
        ))?;
    }
    write(cluster, "b.vm", 20..32)?;
    expect(
        cluster,
        &[
            ("a ", [64, 0, 0, 0]),
            ("a shop", [64, 48, 16, 32]),
            ("b ", [64, 24, 0, 12]),
        ],
    )?;
    // The trash counts for nothing, and the older clone now pays for the image.
    run("volume delete a.db --snapshots --yes")?;
    expect(
        cluster,
        &[
            ("a ", [64, 48, 0, 0]),
            ("a shop", [0, 0, 0, 32]),
            ("b ", [64, 24, 0, 12]),
        ],
    )?;
    Ok(of_b)
}

#[test]
fn usage_is_right_across_a_change_of_the_leader() -> anyhow::Result<()> {
    let setup = Setup::THREE_CONTROLLERS.with_timeouts("usage-interval=1");
    let target = Target::directory()?;
    crate::snapshots::with_setup("usage_is_right_across_a_change_of_the_leader", setup, |cluster| {
        let of_b = shared_blocks_count_once(cluster, "sp01", || {
            let leader = cluster.leader()?;
            cluster.kill(&[&leader])?;
            cluster.start_again(&[&leader])?;
            cluster.wait_healthy()
        })?;
        target.add_to(cluster)?;
        cluster.storctl_line("backup create b.vm@night --remote r")?;
        let has_backup = || {
            Ok(report(cluster, "b")?
                .iter()
                .any(|row| row.backup_bytes.abs_diff(32 * MIB) < MIB))
        };
        wait::until(wait::LONG, "the backup counts", has_backup)?;

        let own = report(cluster, &of_b)?.pop().context("no usage")?;
        ensure!(report(cluster, &format!("--by tenant {of_b}"))?.len() == 1 && own.tenant == "b");
        cluster.storctl_exits(&format!("tenant usage a {of_b}"), 3)?;
        // The deleted volume has existed for a part of the month.
        let mean = report(cluster, &format!("a --month {}", own.month))?
            .pop()
            .context("no mean")?;
        ensure!(
            mean.namespace == "shop" && (1..64 * MIB).contains(&mean.provisioned_bytes),
            "{mean:?}"
        );
        ensure!(
            cluster
                .storctl_line("tenant usage --csv --by tenant")?
                .lines()
                .count()
                == 3
        );
        ensure!(
            cluster
                .storctl_exits("tenant usage --month 2020-01", 2)?
                .contains("choose a month")
        );
        let metrics =
            stor_tests::http::request(&cluster.socket(&cluster.leader()?), "GET", "/api/v1/metrics", "")?
                .body;
        let series = format!(
            r#"stor_tenant_written_bytes_total{{tenant="b",class="",claim_namespace=""}} {}"#,
            own.written_bytes
        );
        ensure!(metrics.contains(&series), "{metrics}");

        // A backup counts after its volume is gone, and for no later tenant of that name.
        cluster.storctl_line("volume delete b.vm --snapshots --yes")?;
        cluster.storctl_line("volume purge b.vm --yes")?;
        cluster.storctl_line("backup create a.copy@night --remote r")?;
        wait::until(wait::LONG, "the remote is listed again", || {
            Ok(report(cluster, "a")?.iter().any(|row| row.backup_bytes > 0))
        })?;
        ensure!(has_backup()?);
        cluster.storctl_line("tenant delete b --yes")?;
        ensure!(report(cluster, &tenant(cluster, "b")?)?.is_empty());
        ensure!(
            report(cluster, "b")?
                .iter()
                .all(|row| row.tenant_deleted && row.writes == own.writes)
        );
        Ok(())
    })
}
