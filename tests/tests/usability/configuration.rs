//! `--check-config` accepts what works, and names the file and the key of what cannot.

use std::process::Command;

use anyhow::ensure;
use stor_tests::cluster::built;

/// Checks a file with `settings`, and `required` for the keys that they leave out. Returns the exit status and all
/// output, in which the file is called `FILE`.
fn check(command: [&str; 2], required: &str, settings: &str) -> anyhow::Result<(Option<i32>, String)> {
    let is_missing = |line: &&str| line.split(' ').next().is_some_and(|key| !settings.contains(key));
    let lines: Vec<&str> = required.lines().filter(is_missing).chain([settings]).collect();
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(file.path(), lines.join("\n"))?;
    let mut program = Command::new(built(command[0])?);
    let output = program
        .args([command[1], "--check-config", "--config"])
        .arg(file.path())
        .env_clear()
        .output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    Ok((
        output.status.code(),
        text.replace(&*file.path().to_string_lossy(), "FILE"),
    ))
}

fn check_all(command: [&str; 2], required: &str, cases: &[(&str, i32, &str)]) -> anyhow::Result<()> {
    for (settings, status, expected) in cases {
        let (exit, text) = check(command, required, settings)?;
        ensure!(
            exit == Some(*status) && text.contains(expected),
            "{settings}: exit status {exit:?}: {text}"
        );
    }
    Ok(())
}

const VALID: &str = "FILE: the configuration is valid";

#[test]
fn controller_settings() -> anyhow::Result<()> {
    let cases = [
        (
            "replace_after = '1h'\nreplace_share = '34%'\nscrub_days = '2w'",
            0,
            VALID,
        ),
        (
            "scrub_rate = '32Mi'\nplain_data = 'true'\napi_plain = 1",
            0,
            VALID,
        ),
        (
            "peer_listen = '10.0.0.11'\napi_listen = 'localhost:3370'",
            0,
            VALID,
        ),
        (
            "peer_listen = ':3369'\npeer_address = 'https://n1:3369'",
            0,
            VALID,
        ),
        ("peer_listen = ':3369'", 1, "FILE: peer_listen: "),
        ("peer_address = 'n1:33690000'", 1, "FILE: peer_address: "),
        (
            "peer_listen = '10.0.0.11:3369'\napi_listen = '10.0.0.11:3369'",
            1,
            "FILE: api_listen, peer_listen: ",
        ),
        (
            "replace_after = '30s'",
            2,
            "FILE: replace_after: \"30s\" is not a whole number of minutes",
        ),
        (
            "plain_data = 'maybe'",
            1,
            "FILE: plain_data: \"maybe\" is neither true nor false",
        ),
    ];
    check_all(["stor-controller", "init"], "name = 'c1'", &cases)
}

#[test]
fn satellite_settings() -> anyhow::Result<()> {
    let required = "node = 's1'\nstate_dir = '/var/lib/stor/satellite'\ncontroller = ['https://10.0.0.11:3369']\n\
                    data_listen = '10.0.0.14:3371'";
    let cases = [
        ("max_resyncs = 1", 0, VALID),
        ("max_resyncs = 0", 2, "use a number of at least 1"),
        ("transports = ['fuse', 'socket']\nloop_disks = 'false'", 0, VALID),
        ("controller = ['https://10.0.0.11', '10.0.0.12']", 0, VALID),
        ("data_listen = ':3371'\ndata_address = 's1'", 0, VALID),
        ("data_threads = 4", 0, VALID),
        ("data_threads = 0", 2, "use a number from 1 to 64"),
        (
            "controller = '10.0.0.11:3370'",
            0,
            "satellites connect to the peer port, 3369",
        ),
        (
            "controller = '10.0.0.11:33690000'",
            2,
            "FILE: controller: \"10.0.0.11:33690000\" does not end with a port",
        ),
        (
            "data_address = '10.0.0.14:3371:3371'",
            2,
            "FILE: data_address: \"10.0.0.14:3371:3371\" has two ports",
        ),
        (
            "data_address = 'tcp://10.0.0.14:3371'",
            2,
            "FILE: data_address: \"tcp://10.0.0.14:3371\" is a URL",
        ),
        ("data_listen = '0.0.0.0:3371'", 1, "FILE: data_listen: "),
        (
            "transports = ['fuse', 'iscsi']",
            2,
            "FILE: transports: unknown transport",
        ),
    ];
    check_all(["stor-satellite", "run"], required, &cases)
}

#[test]
fn csi_settings() -> anyhow::Result<()> {
    let cases = [
        ("cut_off_seconds = '1m30s'", 0, VALID),
        ("url = ['ftp://10.0.0.11']", 2, "FILE: url: "),
    ];
    check_all(
        ["stor-csi", "controller"],
        "url = '10.0.0.11:3370'\ntenant = 'kc1'",
        &cases,
    )
}
