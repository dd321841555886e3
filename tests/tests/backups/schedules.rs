//! Scheduled backups of a volume and of the catalogue.

use anyhow::ensure;
use stor_api::client::Filter;
use stor_api::objects::CATALOGUE_VOLUME;
use stor_tests::volume::{SIZE, Volume};
use stor_tests::{cluster, wait};

use super::{Target, fill};

#[test]
fn schedules_back_up_and_prune_across_a_leader_change() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with_three_controllers(|cluster| {
        target.add_to(cluster)?;
        fill(Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?, 4, 1)?;
        for line in ["data --volume db1", "meta --catalogue"] {
            let line = format!("schedule create {line} --remote r --keep 1 --cron");
            let (status, _, stderr) =
                cluster.storctl(&line.split(' ').chain(["* * * * *"]).collect::<Vec<_>>())?;
            ensure!(status == 0, "{stderr}");
        }
        // Waits until each schedule has exactly one backup, which is not among `previous`.
        let next_backups = |previous: &[String]| {
            wait::that(wait::LONG, "one new backup of each schedule", || {
                let backups = cluster
                    .run(cluster.client().backups("r", &Filter::default()))
                    .unwrap_or_default();
                let names: Vec<_> = backups
                    .iter()
                    .map(|one| format!("{}@{}", one.volume, one.name))
                    .collect();
                let is_new = |name| !previous.contains(name);
                let has_both = backups
                    .iter()
                    .map(|one| &one.volume)
                    .eq([CATALOGUE_VOLUME, "db1"]);
                Ok(if has_both && names.iter().all(is_new) {
                    Ok(names)
                } else {
                    Err(format!("{names:?}"))
                })
            })
        };
        let first = next_backups(&[])?;
        let leader = cluster.leader()?;
        cluster.kill(&[&leader])?;
        cluster.start_again(&[&leader])?;
        let second = next_backups(&first)?;
        cluster.storctl_line("schedule delete data meta --yes")?;
        wait::until(wait::LONG, "only the latest snapshot remains", || {
            Ok(cluster.storctl_line("snapshot list -o name")?.trim() == second[1])
        })?;
        let file = cluster.scratch().join("catalogue");
        cluster.storctl_line(&format!(
            "backup export {} {} --from {}",
            second[0],
            file.display(),
            target.arguments()
        ))?;
        let description = stor_api::backup::check(&file)?;
        ensure!(
            description.controllers.len() == 3 && description.complete,
            "{description:?}"
        );
        Ok(())
    })
}
