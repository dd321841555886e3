//! Every copy of a volume keeps its sector size and its wrapped key.

use anyhow::ensure;
use stor_api::calls;
use stor_api::objects::Rekey;
use stor_tests::cluster;
use stor_tests::volume::{self, Volume};

use super::{Target, back_up, refused};

#[test]
fn clones_and_restores_keep_the_format() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        target.add_to(cluster)?;
        let client = cluster.client();
        cluster.storctl_line("class create vm --sector-size 512")?;
        let mut request = volume::spec("db1", 1 << 20);
        request.class = Some("vm".into());
        for key in ["first", "ignored"] {
            request.wrapped_key = Some(key.into());
            ensure!(
                cluster
                    .run(client.send(calls::create_volume(&request)))?
                    .wrapped_key
                    .unwrap()
                    == "first"
            );
        }
        Volume::of(cluster, "db1").wait_in_sync()?;
        refused(cluster, "volume create db1 1Mi --class vm", "it is encrypted")?;
        cluster.storctl_line("class set vm --sector-size 4096")?;
        let rekey = |new: &str| {
            let rekey = Rekey {
                old_wrapped_key: "first".into(),
                new_wrapped_key: new.into(),
                key_name: None,
            };
            cluster.run(client.send(calls::rekey_volume("db1", &rekey)))
        };
        rekey("second")?;
        ensure!(rekey("late").is_err());
        back_up(cluster, "db1@b")?;
        cluster.storctl_line("volume clone db1 cloned")?;
        cluster.storctl_line("volume create from-snapshot --from-snapshot db1@b --class vm")?;
        cluster.storctl_line("backup restore db1@b --remote r --as from-backup")?;
        for name in ["db1", "cloned", "from-snapshot", "from-backup"] {
            let volume = cluster.run(client.volume(name))?;
            ensure!(
                (volume.sector_size, volume.wrapped_key.as_deref()) == (512, Some("second")),
                "{volume:?}"
            );
        }
        cluster.storctl_line("volume create plain 1Mi --class vm")?;
        ensure!(cluster.run(client.volume("plain"))?.sector_size == 4096);
        Ok(())
    })
}
