//! No command of `storctl` changes the cluster in a dry run.

use std::fs;

use anyhow::ensure;
use stor_tests::cluster::{self, Cluster};

const SETUP: &str = "\
tenant create t
class create gold
token create ci --role viewer
node create s9 127.0.0.9
remote create r file://{dir}/remote
volume create a 4Mi --replicas 2
volume create b 4Mi --replicas 3
volume create e 4Mi --encrypt --key-file {dir}/key
volume import d {dir}/image
volume set d --property stor/keep-deleted=1d
volume delete d --yes
snapshot create a@s
backup create a@s --remote r
backup create a@old --remote r
backup delete a@old --remote r --yes
schedule create n --cron @yearly --keep 1 --volume a
webhook create w http://127.0.0.1:9/
volume attach b --node k1 --transport socket";

/// Changes that the cluster would make.
const PLANNED: &str = "\
apply -f {dir}/file.yaml
rebalance
cluster rename berlin
controller resume-access
node create s8 127.0.0.8
node set s1 --property zone=a
node cordon s1 s2
node uncordon s1
node drain s9
node undrain s1
node lost s9
node token s9
node delete s9
pool create two --node s1 --dir {dir}/two
pool set sp01 --node s1 --tag ssd
pool clear-errors sp01 --node s1
pool check --remove
class create silver
class set gold --replicas 3 --max-iops 5000
class delete gold
volume create c 4Mi
volume create c --from-snapshot a@s
volume clone a c
volume delete a e --snapshots
volume undelete d
volume purge d
volume rename a c
volume give a t
volume resize a 8Mi
volume set a --replicas 3 --protect --property k=v
volume rekey e --key-file {dir}/key --new-key-file {dir}/file.yaml
volume scrub a
volume import c {dir}/image
volume export a@s {dir}/exported
volume attach a --node k1 --transport socket
volume detach b
replica add a
replica remove b --node s1
replica resync a
engine upgrade
snapshot create a@t b@t
snapshot restore a@s c
snapshot delete a@s
snapshot rollback a@s
snapshot grant a@s t
snapshot revoke a@s t
remote create q file://{dir}/other
remote set r --bandwidth-limit 50Mi
remote grant r t
remote revoke r t
remote delete r
backup create b --remote r
backup restore a@s --remote r --as c
backup restore a@s --remote r --into a
backup open a@s --remote r --as c
backup verify a@s --remote r
backup pin a@s --remote r
backup unpin a@s --remote r
backup delete a@s --remote r
backup undelete a@old --remote r
backup purge a@old --remote r
schedule create m --cron @yearly --keep 1 --volume b
schedule set n --keep 2
schedule pause n
schedule resume n
schedule run n
schedule delete n
controller add c4
controller rotate-authority
controller backup {dir}/catalogue.backup
tenant create u
tenant helm-values t
tenant set t --quota 1Ti --max-iops 5000
tenant token t
tenant join-token t
tenant delete t
token create other --role viewer
token delete ci
webhook create x http://127.0.0.1:9/
webhook test w
webhook delete w";

/// Changes for which this cluster lacks something. Their dry runs may be refused.
const OTHERS: &str = "\
pool extend sp01 --node s1
pool replace sp01 --node s1
pool delete sp01 --node s1
volume adopt a
replica move b --from s1 --to s9
engine rollback b
backup cancel 0191d5b4-0000-7000-8000-000000000001
remote hand-over r t
mirror create m --remote r --source a
mirror drill --group g
mirror demote a
mirror promote a
mirror rejoin a
mirror delete a
target create g --volume a --protocol iscsi --address 127.0.0.50/24 --allow iqn.2026-01.com.example:h1
target set g --node k1
target move g
target delete g
controller remove c1
controller transfer-leader c1
controller token c1
token renew --token-file {dir}/key
oidc set --issuer https://127.0.0.1:9 --client-id stor --map storage=admin
oidc map staff=viewer
oidc unmap staff
oidc delete
session delete --user ann";

/// The last words of the commands that only read, or that change only the machine that they run on.
const NO_CHANGE: &str = "list describe show jobs groups check ok-to-stop unclaimed usage fsck status wait dump diff top console \
                         support-bundle version man completion quickstart init join login logout";

#[test]
fn every_command_is_listed() -> anyhow::Result<()> {
    let reference = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/cli.md"))?;
    let headings = reference.lines().filter(|line| line.starts_with("##"));
    let commands: Vec<&str> = headings
        .filter_map(|line| Some(line.split_once("storctl ")?.1.trim_end_matches('`')))
        .collect();
    ensure!(commands.contains(&"volume create"), "{commands:?}");
    for command in &commands {
        let is_noun = commands
            .iter()
            .any(|other| other.starts_with(&format!("{command} ")));
        let is_local =
            command.starts_with("context") || ["backup export", "controller restore"].contains(command);
        let changes_nothing = NO_CHANGE
            .split(' ')
            .any(|verb| command.rsplit(' ').next() == Some(verb));
        let is_listed = PLANNED
            .lines()
            .chain(OTHERS.lines())
            .any(|line| line.starts_with(command));
        ensure!(
            is_noun || is_local || changes_nothing || is_listed,
            "add `{command}` to this test"
        );
    }
    Ok(())
}

fn run(cluster: &Cluster, line: &str) -> anyhow::Result<(i32, String, String)> {
    let line = line.replace("{dir}", &cluster.scratch().to_string_lossy());
    cluster.storctl(&line.split(' ').collect::<Vec<_>>())
}

#[test]
fn dry_runs_leave_the_log_index_unchanged() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let dir = cluster.scratch();
        fs::create_dir(dir.join("remote"))?;
        fs::write(dir.join("key"), "a passphrase that is long enough")?;
        fs::write(dir.join("image"), vec![1; 1 << 20])?;
        fs::write(dir.join("file.yaml"), "classes: [{name: bronze, replicas: 1}]")?;
        for line in SETUP.lines() {
            let (status, _, error) = run(cluster, line)?;
            ensure!(status == 0, "{line}: {error}");
        }
        let log_index = || cluster.run(cluster.client().catalogue()).map(|info| info.applied);
        let audit = || cluster.run(cluster.client().audit());
        let mut problems = Vec::new();
        for line in PLANNED.lines().chain(OTHERS.lines()) {
            let before = (log_index()?, audit()?);
            let (status, _, error) = run(cluster, &format!("{line} --dry-run --yes"))?;
            // What a node reports meanwhile is logged too, but is not audited.
            if log_index()? != before.0 && audit()? != before.1 {
                problems.push(format!("{line}: changed the cluster"));
            } else if status != 0 && (error.contains("Usage:") || !OTHERS.contains(line)) {
                problems.push(format!("{line}: {error}"));
            }
        }
        ensure!(problems.is_empty(), "{}", problems.join("\n"));
        Ok(())
    })
}
