//! The pages of the console that need a kernel with a target, disks and thin pools.

use stor_tests::network::API_PORT;
use stor_tests::vm::Kernel;

use super::initiator::ISCSI;
use super::rig;

#[test]
fn targets_and_disk_pools_are_managed_in_a_browser() -> anyhow::Result<()> {
    rig::with(Kernel::Packaged, |rig| {
        rig.run("g2", "modprobe dm-thin-pool && mkfs.ext4 -q -L old /dev/ubdd")?;
        let (cluster, floating) = (rig.cluster, rig.address(ISCSI)?);
        let token = cluster.dir().join("admin.token");
        cluster.storctl_line(&format!(
            "token create browser --role admin --file {}",
            token.display()
        ))?;
        let address = format!("{}:{API_PORT}", cluster.network()?.address("n1")?);
        crate::console::browse(
            cluster,
            &address,
            "machines.mjs",
            &[("STOR_TEST_SPARE_ADDRESS", &floating)],
        )?;
        rig.check_nothing_left()
    })
}
