//! `storctl` against a cluster, as a user with a home directory and no variables.

use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use stor_tests::cluster::{self, Cluster, built};

struct User<'a>(&'a Cluster);

impl User<'_> {
    /// In `line`, `_` stands for a space inside an argument.
    fn command(&self, line: &str) -> anyhow::Result<Command> {
        let mut command = Command::new(built("storctl")?);
        command.args(line.split(' ').map(|word| word.replace('_', " ")));
        command
            .env_clear()
            .env("HOME", self.0.scratch())
            .current_dir(self.0.scratch());
        Ok(command)
    }

    /// Runs a command that must end with `status`, and returns its standard output.
    fn expect(&self, status: i32, line: &str) -> anyhow::Result<String> {
        let output = self.command(line)?.output()?;
        ensure!(output.status.code() == Some(status), "storctl {line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    fn prints(&self, line: &str, expected: &str) -> anyhow::Result<()> {
        let actual = self.expect(0, line)?;
        ensure!(
            actual == expected,
            "storctl {line} printed {actual:?}, not {expected:?}"
        );
        Ok(())
    }
}

#[test]
fn everyday_work_from_login_to_logout() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let user = User(cluster);
        log_in(&user)?;
        properties_are_split_and_trimmed(&user)?;
        lists_are_filtered(&user)?;
        a_watch_shows_changes(&user)?;
        several_names_are_handled_together(&user)?;
        user.expect(0, "logout")?;
        ensure!(!cluster.scratch().join(".config/stor/lab.token").exists());
        user.expect(3, "--context lab status").map(drop)
    })
}

fn log_in(user: &User<'_>) -> anyhow::Result<()> {
    let (_, token, _) = user.0.storctl(&["token", "create", "ann", "--role", "admin"])?;
    let token_file = user.0.scratch().join("token");
    std::fs::write(&token_file, format!("\u{feff}{}\r\n", token.trim()))?;
    let address = format!("127.0.0.1:{}", user.0.port("c1")?);
    user.expect(0, &format!("login {address} --name lab --token-file token"))?;
    user.prints("context list -o name", "lab\n")?;
    let saved = std::fs::metadata(user.0.scratch().join(".config/stor/lab.token"))?;
    ensure!(saved.permissions().mode() & 0o777 == 0o600);

    // An explicit address does not get the saved token, and a named context ignores the variables.
    let plain = format!("--url http://{address} node list");
    user.expect(5, &plain)?;
    ensure!(
        user.command(&plain)?
            .env("STOR_TOKEN", &token)
            .output()?
            .status
            .success()
    );
    let mut piped = user.command(&format!("{plain} --token-file -"))?;
    ensure!(
        piped
            .stdin(std::fs::File::open(&token_file)?)
            .output()?
            .status
            .success()
    );
    let mut named = user.command("--context lab node list")?;
    ensure!(
        named
            .env("STOR_URL", "unix:/nonexistent")
            .env("STOR_TOKEN_FILE", "/nonexistent")
            .output()?
            .status
            .success()
    );
    Ok(())
}

fn properties_are_split_and_trimmed(user: &User<'_>) -> anyhow::Result<()> {
    user.expect(0, "node set s1 --property zone=b")?;
    user.expect(0, "node set s2 --property zone=a,rack=r1")?;
    user.expect(0, "node set s3 --property zone=b_")?;
    user.prints("node list -l zone=b -o name", "s1\ns3\n")?;
    user.prints("get nodes -l zone=a,rack -o name", "s2\n")?;
    user.expect(0, r"node set s1 --property opts=ro\,uid=0")?;
    user.prints("get nodes -l opts,!uid -o name", "s1\n")?;
    user.expect(1, "volume create three 1Mi --replicas 3 --spread zone")?;

    user.expect(0, "node cordon s1 s2")?;
    user.expect(1, "volume create two 1Mi")?;
    user.expect(0, "node uncordon s1 s2")?;

    let line = user.expect(0, "node create s4 10.0.0.14:4000")?;
    ensure!(
        line.trim_end().ends_with("--data-listen 10.0.0.14:4000"),
        "{line}"
    );
    user.expect(2, "node create s5 0.0.0.0")?;
    user.expect(0, "node rm s4").map(drop)
}

fn lists_are_filtered(user: &User<'_>) -> anyhow::Result<()> {
    user.expect(0, "volume create a 2_MiB --timeout 1m30s")?;
    user.expect(0, "volume create b --size 1.1mi")?;
    user.expect(0, "volume set a --property app=db")?;
    user.expect(0, "volume expand a +1Mi")?;
    let volume: Value = serde_json::from_str(&user.expect(0, "volume get a -o json")?)?;
    ensure!(
        volume.get("size_bytes") == Some(&Value::from(3 << 20)),
        "{volume}"
    );
    let id = volume.get("id").and_then(Value::as_str).context("no id")?;
    user.prints(&format!("volume describe {id} -o name"), "a\n")?;
    user.prints("volume ls -l app=db -o name", "a\n")?;
    user.prints("volume ls -l !app --pool sp01 -o name", "b\n")?;
    user.prints("volume ls --state failed --no-headers", "")?;
    let pools = user.expect(0, "pool list --node s2 --no-headers")?;
    ensure!(pools.lines().count() == 1 && pools.contains(" s2 "), "{pools}");
    let events = user.expect(0, "event list --volume b --since 1h --limit 1 --no-headers")?;
    ensure!(
        events.lines().count() == 1 && events.contains("volume/b"),
        "{events}"
    );
    user.expect(2, "volume set a --replicas 1")?;
    user.expect(0, "volume set a --replicas 3")?;
    user.expect(0, "volume set a --replicas 2 --yes")?;
    ensure!(
        user.expect(0, "token create t --role viewer -o name")?
            .starts_with("storapi1-")
    );
    user.expect(0, "snapshot create a@one")?;
    user.prints("snapshot list a -o name", "a@one\n")?;
    user.expect(0, "snapshot restore a@one c")?;
    user.expect(0, "volume clone b d").map(drop)
}

fn a_watch_shows_changes(user: &User<'_>) -> anyhow::Result<()> {
    let mut watch = user
        .command("volume list -l app -o name --watch")?
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(watch.stdout.take().context("no pipe")?).lines();
    let first = lines.next();
    let changed = user.expect(0, "volume set b --property app=web");
    let rest: Vec<_> = lines.take(if changed.is_ok() { 2 } else { 0 }).collect();
    watch.kill()?;
    watch.wait()?;
    let all: Vec<String> = first.into_iter().chain(rest).collect::<Result<_, _>>()?;
    ensure!(all == ["a", "a", "b"], "{all:?} {changed:?}");
    Ok(())
}

fn several_names_are_handled_together(user: &User<'_>) -> anyhow::Result<()> {
    let deleted: Value = serde_json::from_str(&user.expect(3, "volume rm c missing d --yes -o json")?)?;
    let name = |index: usize| {
        deleted
            .pointer(&format!("/items/{index}/name"))
            .and_then(Value::as_str)
    };
    ensure!(
        [name(0), name(1), name(2)] == [Some("c"), Some("d"), None],
        "{deleted}"
    );
    let plan = user.expect(
        0,
        "pool create two --node s1,s2 --dir /srv/two --tag ssd,fast --dry-run",
    )?;
    ensure!(plan.contains("s1") && plan.contains("s2"), "{plan}");
    Ok(())
}

#[test]
fn man_pages_have_options_and_examples() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    ensure!(
        Command::new(built("storctl")?)
            .arg("man")
            .arg(directory.path())
            .output()?
            .status
            .success()
    );
    let page = std::fs::read_to_string(directory.path().join("storctl-volume-create.1"))?;
    ensure!(
        page.contains("replicas") && page.contains("storctl volume create db1 10Gi"),
        "{page}"
    );
    Ok(())
}
