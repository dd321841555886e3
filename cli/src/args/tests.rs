//! Tests of command-line parsing.

use stor_client::settings::{Kind, Rule};

use super::*;

#[test]
fn command_definition_is_valid() {
    command().debug_assert();
}

fn parsed(line: &str) -> Result<String, clap::Error> {
    let words: Vec<OsString> = format!("storctl {line}").split(' ').map(Into::into).collect();
    Ok(format!("{:?}", Invocation::parse(&words)?.cli.noun))
}

#[test]
fn aliases_mean_the_same_command() {
    for (alias, command) in [
        ("volume ls", "volume list"),
        ("v l", "volume list"),
        ("volume get", "volume list"),
        ("get volumes", "volume list"),
        ("-o name get events", "event list"),
        ("ls classes", "class list"),
        ("get volume db1", "volume describe db1"),
        ("volume show db1", "volume describe db1"),
        ("volume info db1", "volume describe db1"),
        ("volume rm a b", "volume delete a b"),
        ("delete volume a", "volume delete a"),
        ("volume expand a 1Gi", "volume resize a 1Gi"),
        ("node evacuate s1", "node drain s1"),
        ("replica rm db1 --node s1", "replica remove db1 --node s1"),
    ] {
        assert_eq!(parsed(alias).unwrap(), parsed(command).unwrap(), "{alias}");
    }
    for line in ["volume rm", "get", "get status", "rm volume"] {
        assert!(parsed(line).is_err(), "{line}");
    }
}

#[test]
fn options_that_would_be_ignored_are_rejected() {
    for line in [
        "backup list --passphrase-file p",
        "backup list --remote r --endpoint http://e",
        "backup list --remote r --from file:///b",
        "backup list --from file:///b --watch",
        "schedule create n --cron @daily --keep 7 --catalogue",
        "remote set r",
        "event list --follow --sort-by kind",
        "backup restore db1@a",
        "backup restore db1@a --into db1 --as db2",
        "backup restore db1@a --into db1 --replicas 3",
        "schedule set n",
        "volume list --no-backup-within 24",
        "mirror promote",
        "mirror promote db1 --tenant t",
        "mirror promote --all --group g",
        "remote set r --bandwidth-limit 50",
    ] {
        assert!(parsed(line).is_err(), "{line}");
    }
}

#[test]
fn output_format_is_extracted_from_an_invalid_command_line() {
    let format = |line: &str| requested_format(line.split(' ').map(str::to_owned));
    for line in [
        "-o json x",
        "x -ojson",
        "--output json",
        "x --output=json",
        "-o=JSON",
        "x -yo json",
        "-o table -o json",
    ] {
        assert_eq!(format(line), Format::Json, "{line}");
    }
    assert_eq!(format("volume list -o yaml"), Format::Yaml);
    for line in ["", "-o", "-o xml", "x -- -o json", "volume attach json"] {
        assert_eq!(format(line), Format::Table, "{line}");
    }
}

#[test]
fn stable_command_lines_parse() {
    let mut program = command();
    for line in [
        "quickstart --dir d --nodes 3 --once",
        "quickstart --empty",
        "status -o json",
        "node create s1 172.20.0.21 --property zone=a --property rack=2",
        "node create k1 10.0.0.1 --diskless",
        "node list",
        "node describe s1",
        "node set s1 --property zone=b",
        "node delete s1",
        "node drain s1",
        "node undrain s1",
        "node lost s1",
        "node token s1",
        "volume resize db1 20Gi",
        "volume resize db1 --cancel",
        "volume set db1 --min-in-sync 1",
        "replica list",
        "rebalance --dry-run -o json",
        "rebalance --max-moves 2 --no-wait",
        "rebalance --cancel",
        "replica list db1 --node s1",
        "replica add db1 --node s3 --pool sp01",
        "replica remove db1 --node s1",
        "replica remove db1 --id 2 --force",
        "replica move db1 --from s1 --to s3 --pool sp02",
        "disk list --node s1",
        "pool create sp01 --node s1 --dir /p --tag nvme --tag gen4 --overprovision 5",
        "pool list",
        "pool describe sp01",
        "pool set sp01 --node s1 --tag sata",
        "pool delete sp01 --node s1 --yes",
        "pool replace sp01 --node s1",
        "pool replace sp01 --node s1 --device /dev/sdb --wipe --force --dry-run",
        "class create fast --replicas 3 --pool sp01 --tag nvme --transport fuse",
        "class list",
        "class describe fast",
        "class delete fast",
        "volume create db1 10Gi --class fast --replicas 2 --pool sp01 --tag nvme",
        "volume list",
        "volume describe db1",
        "volume attach db1 --node k1 --transport fuse --read-only",
        "volume detach db1",
        "volume detach db1 --node k1",
        "volume delete db1 --yes --no-wait --dry-run",
        "volume create db2 --from-snapshot db1@a --replicas 3 --tag sata --spread zone",
        "volume create db2 20Gi --from-volume db1",
        "volume delete db1 --snapshots --yes",
        "snapshot create db1@a db2@a --timeout 1m",
        "snapshot list --volume db1",
        "snapshot describe db1@a",
        "snapshot delete db1@a --yes",
        "snapshot rollback db1@a --yes",
        "snapshot rollback db1@a --undo",
        "remote create r s3://b/p --endpoint http://e --region r --credentials-file c --passphrase-file p",
        "remote create r file:///mnt/b",
        "backup create db1@a --remote r -o json",
        "backup list --remote r --volume db1 --tenant t",
        "backup list --from file:///mnt/b --passphrase-file p",
        "backup restore db1@a --remote r --as db2 --class fast",
        "backup export _catalogue@a f --from s3://b/p --endpoint http://e --ca-file c",
        "schedule create n --cron @daily --keep 7 --remote r -l a=b",
        "schedule create n --cron @daily --keep 7 --remote r --catalogue",
        "controller list",
        "controller add c4",
        "controller add c4 --dir /d --peer-listen 10.0.0.4:3369 --api-listen 10.0.0.4:3370",
        "controller remove c3",
        "controller token c4",
        "controller transfer-leader c2",
        "controller fsck",
        "controller rotate-authority",
        "controller rotate-authority --finish --force --yes",
        "token renew",
        "controller backup /tmp/f --local",
        "controller restore /tmp/f --name c1 --dir /d --force --yes",
        "volume adopt db1 --dry-run",
        "volume adopt db1 --id 0191d5b4-0000-7000-8000-000000000001 --force --yes",
        "event list --follow",
        "event list --limit 20 -f",
        "completion bash",
        "--url http://a:1 --url http://b:2 --token-file t --ca-file c -o yaml --no-color --timeout 5s node list",
    ] {
        let words = std::iter::once("storctl").chain(line.split(' '));
        if let Err(error) = program.try_get_matches_from_mut(words) {
            panic!("{line}: {error}");
        }
    }
}

#[test]
fn every_flag_of_a_setting_exists() {
    let storctl = command();
    for kind in Kind::ALL {
        let has = |verb: &str, flag: &str| {
            let verb = storctl
                .find_subcommand(kind.noun())
                .unwrap()
                .find_subcommand(verb)
                .unwrap();
            verb.get_arguments()
                .any(|argument| argument.get_long() == flag.strip_prefix("--"))
        };
        for setting in kind.settings().iter().filter(|setting| !setting.flag.is_empty()) {
            assert!(
                setting.rule == Rule::Later || has("create", setting.flag),
                "{kind:?} {}",
                setting.flag
            );
            // The tenants of a remote change with `remote grant`.
            if setting.rule != Rule::Fixed && setting.name != "tenants" {
                for flag in [setting.flag].into_iter().chain(setting.reset_flag) {
                    assert!(has("set", flag), "{kind:?} {flag}");
                }
            }
        }
    }
}
