//! One script, run with the programs of the previous release and with this build.
//!
//! The interface lists have the names that a script may use. This compares what it gets back with `-o json`: the
//! exit status, and the shape of standard output and standard error.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use serde_json::Value;
use stor_tests::cluster::{self, Cluster, Setup};
use stor_tests::wait;

use super::release::programs;

/// Each command with its exit status.
const SCRIPT: &[(i32, &str)] = &[
    (0, "node list"),
    (0, "pool list"),
    (0, "class create gold --replicas 2"),
    (0, "tenant create acme"),
    (0, "token create ci --role viewer"),
    (0, "volume create db1 4Mi --class gold --dry-run"),
    (0, "volume create db1 4Mi --class gold"),
    (4, "volume create db1 8Mi"),
    (1, "volume create db2 4Mi --replicas 5"),
    (2, "volume create db2 many"),
    (2, "volume create --no-such-flag"),
    (0, "volume set db1 --property app=shop"),
    (0, "volume resize db1 8Mi"),
    (0, "volume list"),
    (3, "volume describe absent"),
    (6, "volume list --url unix:SCRATCH/absent --timeout 1s"),
    (0, "snapshot create db1@a"),
    (0, "remote create r file://SCRATCH/remote"),
    (0, "backup create db1@a --remote r"),
    (0, "backup list --remote r"),
    (0, "schedule create yearly --cron @yearly --keep 1 --volume db1"),
    (0, "schedule delete yearly --yes"),
    (0, "token create proxmox --role operator --network 192.0.2.0/24"),
    // The first deletion has a warning, and the second fails.
    (3, "backup delete db1@a db1@absent --remote r --yes"),
    (0, "dump"),
    (0, "volume delete absent --ignore-not-found --yes"),
    (4, "volume delete db1 --yes"),
    (0, "snapshot delete db1@a --yes"),
    (2, "volume delete db1"),
    (0, "volume delete db1 --yes"),
    (0, "token delete ci --yes"),
];

#[test]
fn script_for_the_previous_release_keeps_working() -> anyhow::Result<()> {
    cluster::with_programs(Setup::ONE_CONTROLLER, &programs()?, |old| {
        cluster::with(|new| {
            old.wait_healthy()?;
            new.wait_healthy()?;
            wait::until(wait::LONG, "a pool has its ID", || {
                Ok(run(new, "pool list", 0)?.concat().contains("\"id\""))
            })?;
            for &(status, line) in SCRIPT {
                let (released, current) = (run(old, line, status)?, run(new, line, status)?);
                check(&released, &current)
                    .with_context(|| format!("{line}\nreleased: {released:?}\ncurrent:  {current:?}"))?;
            }
            Ok(())
        })
    })
}

/// Returns standard output and standard error.
fn run(cluster: &Cluster, line: &str, expected: i32) -> anyhow::Result<[String; 2]> {
    let line = line.replace("SCRATCH", &cluster.scratch().to_string_lossy());
    let args: Vec<_> = line.split(' ').chain(["-o", "json"]).collect();
    let (status, stdout, stderr) = cluster.storctl(&args)?;
    let program = cluster.program("storctl");
    ensure!(
        status == expected,
        "{} {line} exited with {status}: {stdout}{stderr}",
        program.display()
    );
    Ok([stdout, stderr])
}

fn check([old_out, old_err]: &[String; 2], [new_out, new_err]: &[String; 2]) -> anyhow::Result<()> {
    ensure!(old_out.is_empty() == new_out.is_empty(), "only one has a result");
    let released = &shape("stdout", old_out)? | &shape("stderr", old_err)?;
    let current = &shape("stdout", new_out)? | &shape("stderr", new_err)?;
    let missing = &released - &current;
    ensure!(missing.is_empty(), "this build lacks {missing:?}");
    Ok(())
}

/// The path and type of every value in a stream, which must be empty or one document.
fn shape(stream: &str, text: &str) -> anyhow::Result<BTreeSet<String>> {
    let mut shape = BTreeSet::new();
    if !text.is_empty() {
        let document = serde_json::from_str(text).with_context(|| format!("{stream} is not one document"))?;
        add_value(&mut shape, stream, &document);
    }
    Ok(shape)
}

fn add_value(shape: &mut BTreeSet<String>, at: &str, value: &Value) {
    let kind = match value {
        Value::Object(fields) => {
            for (key, field) in fields {
                add_value(shape, &format!("{at}.{key}"), field);
            }
            "object"
        }
        Value::Array(items) => {
            for item in items {
                add_value(shape, &format!("{at}[]"), item);
            }
            "array"
        }
        Value::String(_) => "string",
        Value::Number(_) => "number",
        Value::Bool(_) => "boolean",
        Value::Null => "null",
    };
    shape.insert(format!("{at}: {kind}"));
}
