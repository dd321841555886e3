//! Every copy of a volume keeps its sector size and its wrapped key.

use anyhow::ensure;
use stor_api::objects::{Rekey, VolumeRequest};
use stor_tests::cluster;
use stor_tests::volume::{self, Volume};

use super::{Target, back_up, refused, storctl};

#[test]
fn clones_and_restores_keep_the_format() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        target.add_to(cluster)?;
        let client = cluster.client();
        storctl(cluster, "class create vm --sector-size 512")?;
        let mut request = VolumeRequest::from(volume::spec("db1", 1 << 20));
        request.class = Some("vm".into());
        for key in ["first", "ignored"] {
            request.wrapped_key = Some(key.into());
            ensure!(
                cluster
                    .run(client.create_volume_with(&request))?
                    .wrapped_key
                    .unwrap()
                    == "first"
            );
        }
        Volume::of(cluster, "db1").wait_in_sync()?;
        refused(cluster, "volume create db1 1Mi --class vm", "it is encrypted")?;
        storctl(cluster, "class set vm --sector-size 4096")?;
        cluster.run(client.rekey_volume("db1", &Rekey::new("first", "second")))?;
        ensure!(
            cluster
                .run(client.rekey_volume("db1", &Rekey::new("first", "late")))
                .is_err()
        );
        back_up(cluster, "db1@b")?;
        storctl(cluster, "volume clone db1 cloned")?;
        storctl(
            cluster,
            "volume create from-snapshot --from-snapshot db1@b --class vm",
        )?;
        storctl(cluster, "backup restore db1@b --remote r --as from-backup")?;
        for name in ["db1", "cloned", "from-snapshot", "from-backup"] {
            let volume = cluster.run(client.volume_details(name))?;
            ensure!(
                (volume.sector_size, volume.wrapped_key.as_deref()) == (512, Some("second")),
                "{volume:?}"
            );
        }
        storctl(cluster, "volume create plain 1Mi --class vm")?;
        ensure!(cluster.run(client.volume_details("plain"))?.sector_size == 4096);
        Ok(())
    })
}
