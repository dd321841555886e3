//! Claims that come and go, which the default trash must never be in the way of.

use std::fs::File;
use std::io::Write as _;

use anyhow::ensure;
use stor_api::objects::TenantSpec;
use stor_tests::cluster::{self, STORAGE, Setup};
use stor_tests::kubernetes::{Access, Kubernetes};
use stor_tests::reflink::EXT4;

use super::{if_mounts_work, tenant};
use crate::backups::noise;

const POOL_MIB: u64 = 64;
const CLAIM_MIB: u64 = 16;

#[test]
fn ten_times_a_pool_is_created_and_deleted_under_a_tight_quota() -> anyhow::Result<()> {
    let test = "ten_times_a_pool_is_created_and_deleted_under_a_tight_quota";
    if let Some(missing) = EXT4.missing() {
        stor_tests::skip::skipped(test, &missing);
        return Ok(());
    }
    let disks = |dir: &std::path::Path| {
        let mount = |node: &&str| {
            let pool = dir.join(node).join("pool");
            std::fs::create_dir_all(&pool)?;
            EXT4.mount_with_size(&pool, POOL_MIB << 20)
        };
        STORAGE.iter().try_for_each(mount)
    };
    cluster::with_prepared(Setup::ONE_CONTROLLER, disks, |cluster| {
        if_mounts_work(test, cluster, |cluster| {
            let quota = TenantSpec {
                quota_bytes: Some(CLAIM_MIB << 20),
                ..tenant("kc1")
            };
            let kubernetes = Kubernetes::start(cluster, &quota, 1)?;
            for number in 0..10 * POOL_MIB / CLAIM_MIB {
                let claim = kubernetes.claim(
                    &format!("pvc-{number}"),
                    i64::try_from(CLAIM_MIB << 20)?,
                    Access::block(),
                )?;
                let pod = claim.pod(0, "writer")?;
                let mut device = File::options().write(true).open(&pod.path)?;
                device.write_all(&noise(number, CLAIM_MIB << 20))?;
                device.sync_all()?;
                drop(device);
                pod.stop()?;
                claim.delete()?;
            }
            let events = cluster.storctl_line("event list --limit 0")?;
            ensure!(
                events.contains("trash-purged-early") && !events.contains("no space"),
                "{events}"
            );
            ensure!(
                !cluster.storctl_line("volume list --deleted -o name")?.is_empty(),
                "the last claim is gone"
            );
            cluster.wait_healthy()
        })
    })
}
