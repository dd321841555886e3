//! LINBIT's driver for OpenStack Cinder. The scenario is `tests/linstor/openstack.py`.

use anyhow::ensure;

use super::host::{Host, SCRIPTS};
use super::{check_nothing_is_left, checkout, clients_venv, with_devices};

const TEST: &str = "OpenStack Cinder";

#[test]
fn volume_is_attached_migrated_copied_and_deleted() -> anyhow::Result<()> {
    let Some(driver) = checkout(TEST, "LINBIT's openstack-cinder", "STOR_TESTS_CINDER") else {
        return Ok(());
    };
    with_devices(TEST, |cluster| {
        cluster.storctl_line("token create cinder --role operator --network 127.0.0.0/8")?;
        let uri = |name: &&str| Ok(format!("linstor://127.0.0.1:{}", cluster.port(name)?));
        let uris: Vec<_> = cluster
            .controllers()
            .iter()
            .map(uri)
            .collect::<anyhow::Result<_>>()?;
        let (scratch, conf) = (cluster.scratch(), cluster.scratch().join("cinder.conf"));
        let settings = format!(
            "[DEFAULT]\nstate_path = {}\n[stor]\nlinstor_uris = {}\nlinstor_direct = true\nlinstor_timeout = 300\n",
            scratch.display(),
            uris.join(",")
        );
        std::fs::write(&conf, settings)?;
        let outcome = Host::new(cluster, "s1")?.run(&[
            &format!("PYTHONPYCACHEPREFIX={}/pycache", scratch.display()),
            &format!("{}/bin/python", clients_venv()?.display()),
            &format!("{SCRIPTS}/openstack.py"),
            &driver.to_string_lossy(),
            &conf.to_string_lossy(),
            &cluster.dir().join("run/dev").to_string_lossy(),
        ])?;
        ensure!(outcome.ok, "{}{}", outcome.stdout, outcome.stderr);
        check_nothing_is_left(cluster)
    })
}
