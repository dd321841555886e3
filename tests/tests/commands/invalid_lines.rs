//! Command lines that are invalid or that conflict with the state of the cluster.

use anyhow::{Context as _, ensure};
use stor_tests::cluster;
use stor_tests::volume::Volume;

use super::{catalogue, truncated};

#[test]
fn invalid_commands_fail_with_clear_error_and_exit_status() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        Volume::create(cluster, "db1", 1 << 20, &["s1", "s2"])?;
        let before = catalogue(cluster)?;
        let long = "a".repeat(64);
        let table: &[(&[&str], i32, &str)] = &[
            (&["volume", "create", "DB1", "1Gi"], 2, "'D'"),
            (&["volume", "create", "all", "1Gi"], 2, "reserved"),
            (&["volume", "create", &long, "1Gi"], 2, "64 characters"),
            (&["volume", "create", "", "1Gi"], 2, "empty"),
            (&["volume", "create", "bad", "0"], 2, "minimum"),
            (&["volume", "create", "bad", "--", "-1"], 2, "negative"),
            (&["volume", "create", "bad", "1Xi"], 2, "Xi"),
            (&["volume", "create", "bad", "1.5"], 2, "whole"),
            (&["volume", "create", "bad", "65Ti"], 2, "maximum"),
            (
                &["volume", "create", "bad", "99999999999999999999"],
                2,
                "too large for a size",
            ),
            (&["volume", "create", "bad"], 2, "SIZE"),
            (&["volume", "create", "db1", "2Mi"], 4, "db1"),
            (&["volume", "create", "bad", "1Gi", "--pool", "nope"], 1, "nope"),
            (&["volume", "create", "bad", "1Gi", "--class", "nope"], 3, "nope"),
            (&["volume", "create", "bad", "1Gi", "--replicas", "4"], 1, "s1"),
            (&["volume", "describe", "nope"], 3, "nope"),
            (&["volume", "delete", "nope", "--yes"], 3, "nope"),
            (&["volume", "attach", "db1", "--node", "nope"], 3, "nope"),
            (&["volume", "attach", "nope", "--node", "k1"], 3, "nope"),
            (&["volume", "detach", "nope"], 3, "nope"),
            (&["node", "create", "s1", "127.0.0.9"], 4, "s1"),
            (&["node", "create", "n9", "not an address"], 2, "address"),
            (&["node", "create", "n9", "300.1.1.1"], 2, "address"),
            (&["volume", "create", "v9", "-5"], 2, "size"),
            (&["node", "describe", "nope"], 3, "nope"),
            (&["node", "delete", "s1", "--yes"], 4, "s1"),
            (
                &["pool", "create", "sp02", "--node", "nope", "--dir", "/var/tmp"],
                3,
                "nope",
            ),
            (&["pool", "describe", "nope"], 3, "nope"),
            (&["class", "describe", "nope"], 3, "nope"),
            (&["controller", "remove", "nope", "--yes"], 3, "nope"),
            (&["pigeon", "list"], 2, "pigeon"),
            (&["--url", "ftp://nonsense", "status"], 2, "nonsense"),
        ];
        let mut failures = Vec::new();
        for (args, status, expected) in table {
            let (exit, stdout, stderr) = cluster.storctl(args)?;
            println!("storctl {}\n{}", truncated(&args.join(" ")), stderr.trim_end());
            let has_help = stderr.contains("\nhelp: ") || stderr.contains("For more information");
            if exit != *status || !stderr.contains(expected) || !stdout.is_empty() || !has_help {
                failures.push(format!(
                    "storctl {}: expected exit status {status}, {expected:?}, a help line and empty stdout; \
                     got exit status {exit}:\n{stderr}{stdout}",
                    args.join(" ")
                ));
            }
        }
        ensure!(
            failures.is_empty(),
            "{} of {} cases failed:\n{}",
            failures.len(),
            table.len(),
            failures.join("\n")
        );
        let after = catalogue(cluster).context("cannot list the catalogue")?;
        ensure!(after == before, "before: {before:?}\nafter: {after:?}");
        cluster.wait_healthy()
    })
}
