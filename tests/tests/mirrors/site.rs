//! A cluster with the remote `offsite`, and the steps that the tests share.

use std::fs;
use std::ops::Deref;
use std::process::Output;

use anyhow::{Context as _, ensure};
use blake3::Hash;
use stor_api::objects::{self, BackupJob, Mirror, MirrorState};
use stor_test_support::minio::Minio;
use stor_tests::cluster::{CLIENT, Cluster, STORAGE, Setup};
use stor_tests::relay::Relay;
use stor_tests::volume::Volume;
use stor_tests::{process, reflink, skip, wait};

use crate::backups::{MIB, check_replicas, digest, fill, wait_for_job};

/// Creates the schedule `dr`, which is due only on a leap day.
pub(super) const SCHEDULE: &str = "schedule create dr --cron '0 0 29 2 *' --remote offsite";

/// The file system of a site's pools.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Pools {
    /// That of `/var/tmp`.
    Host,
    Xfs,
}

pub(super) struct Site {
    pub(super) name: &'static str,
    cluster: Cluster,
    /// Carries all traffic between this site and the remote.
    pub(super) relay: Relay,
}

pub(super) fn with_one(test: fn(&Site) -> anyhow::Result<()>) -> anyhow::Result<()> {
    with_sites(&["a"], Setup::ONE_CONTROLLER, Pools::Host, &|sites| {
        test(&sites[0])
    })
}

pub(super) fn with_two(pools: Pools, test: fn(&Site, &Site) -> anyhow::Result<()>) -> anyhow::Result<()> {
    with_sites(&["a", "b"], Setup::ONE_CONTROLLER, pools, &|sites| {
        test(&sites[0], &sites[1])
    })
}

pub(super) fn with_sites(
    names: &[&'static str],
    setup: Setup,
    pools: Pools,
    test: &dyn Fn(&[Site]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if pools == Pools::Xfs
        && let Some(missing) = reflink::XFS.missing()
    {
        skip::skipped("mirrors on XFS", &missing);
        return Ok(());
    }
    let Some(minio) = Minio::start() else {
        return Ok(());
    };
    let mut sites = Vec::new();
    for name in names {
        sites.push(Site::start(name, setup, pools, &minio)?);
    }
    let check = |site: &Site| {
        site.check_no_orphans()
            .and_then(|()| site.check_no_checksum_errors())
    };
    let result = test(&sites).and_then(|()| sites.iter().try_for_each(check));
    if result.is_err() {
        for site in &sites {
            for line in ["status", "mirror list", "backup jobs", "snapshot list"] {
                println!("{}", String::from_utf8_lossy(&site.output(line)?.stdout));
            }
            site.keep_logs_with_suffix(&format!("-{}", site.name));
        }
    }
    result
}

/// Creates `db1` in `a`, with `mebibytes` of data and as much free space, its schedule, and its standby in `b`.
pub(super) fn mirrored<'a>(a: &'a Site, b: &Site, mebibytes: u64) -> anyhow::Result<Volume<'a>> {
    let volume = Volume::create(a, "db1", 2 * mebibytes * MIB, &["s1", "s2"])?;
    fill(volume, mebibytes, 1)?;
    a.ok(&format!("{SCHEDULE} --keep 1 --volume db1"))?;
    a.run_schedule("db1")?;
    b.ok("mirror create db1 --source db1")?;
    Ok(volume)
}

impl Deref for Site {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Site {
    fn start(name: &'static str, setup: Setup, pools: Pools, minio: &Minio) -> anyhow::Result<Self> {
        let cluster = Cluster::start_prepared(setup, |dir| match pools {
            Pools::Host => Ok(()),
            Pools::Xfs => reflink::XFS.mount_with_size(dir, 16 << 30),
        })?;
        let relay = Relay::start(minio.endpoint().trim_start_matches("http://").parse()?)?;
        let (bucket, address) = (minio.bucket(), relay.address());
        let site = Self { name, cluster, relay };
        let credentials = format!("{}:{}", minio.access_key(), minio.secret_key());
        fs::write(site.scratch().join("credentials"), credentials)?;
        for secret in ["passphrase", "key", "new-key"] {
            fs::write(site.scratch().join(secret), format!("the {secret} of both sites"))?;
        }
        site.ok(&format!(
            "remote create offsite s3://{bucket}/sites --endpoint http://{address} \
             --credentials-file credentials --passphrase-file passphrase"
        ))?;
        Ok(site)
    }

    fn output(&self, line: &str) -> anyhow::Result<Output> {
        let mut shell = self.shell(&format!("storctl {line}"));
        Ok(shell.env("STOR_URL", self.client().urls().join(",")).output()?)
    }

    /// Runs a `storctl` command that must succeed, and returns its output.
    pub(super) fn ok(&self, line: &str) -> anyhow::Result<String> {
        println!("{}: {line}", self.name);
        let output = self.output(line)?;
        ensure!(output.status.success(), "{}: {line}: {output:?}", self.name);
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Runs a `storctl` command that must fail with a message that contains `expected`.
    pub(super) fn refused(&self, line: &str, expected: &str) -> anyhow::Result<()> {
        crate::backups::refused(self, line, expected).context(self.name)
    }

    pub(super) fn refuses_to_attach(&self, volume: &str, expected: &str) -> anyhow::Result<()> {
        self.refused(
            &format!("volume attach {volume} --node {CLIENT} --transport socket"),
            expected,
        )
    }

    /// Gives the client node the file `key` or `new-key` as its only key.
    pub(super) fn install_key(&self, file: &str) -> anyhow::Result<()> {
        let dir = self.dir().join(CLIENT).join("keys");
        fs::create_dir_all(&dir)?;
        fs::copy(self.scratch().join(file), dir.join("key"))?;
        Ok(())
    }

    /// Slows transfers down, so that a test can interrupt them.
    pub(super) fn set_slow(&self, is_slow: bool) -> anyhow::Result<()> {
        let limit = if is_slow { "1MiB" } else { "0" };
        self.ok(&format!("remote set offsite --bandwidth-limit {limit}"))
            .map(drop)
    }

    pub(super) fn details(&self, volume: &str) -> anyhow::Result<objects::Volume> {
        Ok(self.run(self.client().volume(volume))?)
    }

    /// Runs the schedule `dr`, and returns its backup of `volume` as `VOLUME@NAME`.
    pub(super) fn run_schedule(&self, volume: &str) -> anyhow::Result<String> {
        let previous = self.details(volume)?.last_backup;
        self.ok("schedule run dr")?;
        let last = self.details(volume)?.last_backup;
        ensure!(last != previous, "the last backup is still {last:?}");
        Ok(format!("{volume}@{}", last.context("no last backup")?.name))
    }

    /// Waits until a list, such as `backup list`, has exactly these names.
    pub(super) fn wait_list(&self, line: &str, names: &[&str]) -> anyhow::Result<()> {
        wait::that(
            wait::LONG,
            &format!("{}: {line} has {names:?}", self.name),
            || {
                let output = self.output(&format!("{line} -o name"))?;
                let listed: Vec<_> = str::from_utf8(&output.stdout)?.lines().collect();
                let matches = listed.len() == names.len() && names.iter().all(|name| listed.contains(name));
                Ok((matches && output.status.success())
                    .then_some(())
                    .ok_or(format!("{output:?}")))
            },
        )
    }

    pub(super) fn wait_mirror(
        &self,
        name: &str,
        what: &str,
        holds: &dyn Fn(&Mirror) -> bool,
    ) -> anyhow::Result<Mirror> {
        wait::that(wait::LONG, &format!("{}: {name} {what}", self.name), || {
            Ok(match self.run(self.client().mirror(name)) {
                Ok(mirror) if holds(&mirror) => Ok(mirror),
                other => Err(format!("{other:?}")),
            })
        })
    }

    pub(super) fn wait_state(&self, name: &str, state: MirrorState) -> anyhow::Result<Mirror> {
        self.wait_mirror(name, &format!("is {state:?}"), &|mirror| mirror.state == state)
    }

    pub(super) fn wait_applied(&self, name: &str, backup: &str) -> anyhow::Result<Mirror> {
        self.wait_mirror(name, &format!("has applied {backup}"), &|mirror| {
            mirror.backup.as_deref() == Some(backup)
        })
    }

    /// Waits until the volume's last backup is the one that announces its promotion. A standby applies only the
    /// newest backup, so it would skip that of a run which overtakes the announcement.
    pub(super) fn wait_announced(&self, name: &str) -> anyhow::Result<()> {
        wait::until(wait::LONG, "the promotion is announced", || {
            let last = self.details(name)?.last_backup;
            Ok(last.is_some_and(|backup| backup.name.starts_with("promoted-")))
        })
    }

    /// Waits until a job of the mirror has made progress.
    pub(super) fn wait_job(&self, name: &str) -> anyhow::Result<BackupJob> {
        let mirror = self.wait_mirror(name, "has a job", &|mirror| mirror.job.is_some())?;
        wait_for_job(self, &mirror.job.unwrap_or_default(), |job| {
            !job.nodes.is_empty() && job.done_bytes > 0 && !job.state.is_finished()
        })
    }

    /// The digest of a volume's first replica.
    pub(super) fn digest(&self, name: &str) -> anyhow::Result<Hash> {
        let volume = Volume::of(self, name);
        digest(&volume.files(&volume.get()?.replicas[0].node)?.0)
    }

    /// Waits until a transfer has begun to overwrite the content `old`.
    pub(super) fn wait_changed(&self, name: &str, old: Hash) -> anyhow::Result<()> {
        wait::until(wait::LONG, "the volume has changed", || {
            Ok(self.digest(name)? != old)
        })
    }

    /// Checks the digest of every replica.
    pub(super) fn check(&self, name: &str, expected: Hash) -> anyhow::Result<()> {
        check_replicas(self, name, expected).context(self.name)
    }

    /// The digest of what `volume export` reads with these arguments.
    pub(super) fn export(&self, arguments: &str) -> anyhow::Result<Hash> {
        self.ok(&format!("volume export {arguments} image --force"))?;
        digest(&self.scratch().join("image"))
    }

    /// Kills daemons together with their engines.
    pub(super) fn crash(&self, daemons: &[&str]) -> anyhow::Result<()> {
        self.kill(daemons)?;
        for dir in daemons.iter().map(|daemon| self.dir().join(daemon)) {
            wait::until(wait::LONG, "the engines have exited", || {
                let engines = process::all_of(&dir);
                for pid in &engines {
                    // The engine may have just exited.
                    _ = process::kill(*pid, &dir);
                }
                Ok(engines.is_empty())
            })?;
        }
        Ok(())
    }

    pub(super) fn daemons(&self) -> Vec<&str> {
        [self.controllers(), &STORAGE, &[CLIENT]].concat()
    }

    /// Starts the site after all its daemons have crashed.
    pub(super) fn recover(&self) -> anyhow::Result<()> {
        self.start_again(&self.daemons())?;
        for node in STORAGE.into_iter().chain([CLIENT]) {
            self.wait_node(node, objects::NodeState::Online)?;
        }
        Ok(())
    }
}
