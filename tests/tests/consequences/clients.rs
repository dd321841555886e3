//! Each risky change gets the same verdict from REST, `storctl`, the console and `apply`.

use std::fs;
use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};
use stor_api::objects::ConsequenceKind::{
    self, DeletesData, InterruptsIo, LeavesVolumesBehind, LowersRedundancy, ReducesBackups,
};
use stor_api::objects::Plan;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{self, Cluster};
use stor_tests::http;

use super::{json, run_all, with_file};

const SETUP: &str = "\
remote create r file://{dir}/remote
tenant create t
remote grant r t
class create one --replicas 1
class create gold --replicas 2 --keep-deleted 7d
volume create a 4Mi --replicas 3
volume create b 4Mi --replicas 3
volume create c 4Mi --class gold --tenant t
volume create d 4Mi
volume create gone 4Mi
backup create gone@last --remote r
volume delete gone --snapshots --yes
snapshot create a@s
schedule create kept --cron @yearly --keep 4 --volume a --remote r
schedule create often --cron @monthly --keep 4 --volume b
schedule create tagged --cron @yearly --keep 1 --selector backup=yes --remote r
volume set c --property backup=yes
volume set d --property backup=yes";

/// One change, as each client makes it.
struct Change {
    kind: ConsequenceKind,
    /// Method, path and body.
    rest: &'static str,
    storctl: &'static str,
    /// The action, the word that confirms it, and the fields.
    console: &'static str,
    /// Empty if no file can declare it.
    file: &'static str,
}

#[rustfmt::skip]
const CHANGES: &[Change] = &[
    Change {
        kind: DeletesData,
        rest: r#"PATCH schedules/kept {"keep": 1}"#,
        storctl: "schedule set kept --keep 1 --yes",
        console: "schedule-set kept schedule=kept was.keep=4 keep=1",
        file: "schedules: [{name: kept, cron: '@yearly', keep: 1, volume: a, remote: r}]",
    },
    Change {
        kind: ReducesBackups,
        rest: r#"PATCH schedules/often {"cron": "@daily"}"#,
        storctl: "schedule set often --cron @daily",
        console: "schedule-set often schedule=often was.cron=@monthly cron=@daily",
        file: "schedules: [{name: often, cron: '@daily', keep: 4, volume: b}]",
    },
    Change {
        kind: LowersRedundancy,
        rest: r#"POST volumes/a/replica-count {"replicas": 2}"#,
        storctl: "volume set a --replicas 2 --yes",
        console: "volume-replicas a volume=a was.replicas=3 replicas=2",
        file: "volumes: [{name: a, size: 4Mi, replicas: 2}]",
    },
    Change {
        kind: LowersRedundancy,
        rest: r#"PATCH volumes/b {"class": "one"}"#,
        storctl: "volume set b --class one --yes",
        console: "volume-class b volume=b was.class= class=one",
        file: "volumes: [{name: b, size: 4Mi, class: one}]",
    },
    Change {
        kind: ReducesBackups,
        rest: r#"PATCH volumes/d {"properties": {"backup": "no"}}"#,
        storctl: "volume set d --property backup=no",
        console: "volume-properties d volume=d was.properties=backup=yes properties=backup=no",
        file: "volumes: [{name: d, size: 4Mi, properties: {backup: 'no'}}]",
    },
    Change {
        kind: ReducesBackups,
        rest: r#"PATCH remotes/r {"revoke": ["t"]}"#,
        storctl: "remote revoke r t",
        console: "remote-revoke r remote=r tenant=t",
        file: "remotes: [{name: r, url: 'file://{dir}/remote'}]",
    },
    Change {
        kind: ReducesBackups,
        rest: r#"PATCH schedules/kept {"paused": true}"#,
        storctl: "schedule pause kept",
        console: "schedule-pause kept schedule=kept",
        file: "schedules: [{name: kept, cron: '@yearly', keep: 1, volume: a, remote: r, paused: true}]",
    },
    Change {
        kind: InterruptsIo,
        rest: r#"POST tenants/t/ceiling {"bytes_per_second": 200}"#,
        storctl: "tenant set t --max-bandwidth 200B",
        console: "tenant-ceiling t tenant=t was.bytes_per_second= bytes_per_second=200",
        file: "tenants: [{name: t, max_bandwidth: 200}]",
    },
    Change {
        kind: LeavesVolumesBehind,
        rest: r#"PATCH classes/gold {"replicas": 3}"#,
        storctl: "class set gold --replicas 3",
        console: "class-set gold class=gold was.replicas=2 replicas=3",
        file: "classes: [{name: gold, replicas: 3, keep_deleted: 7d}]",
    },
    Change {
        kind: ReducesBackups,
        rest: r#"PATCH classes/gold {"keep_deleted_seconds": 0}"#,
        storctl: "class set gold --keep-deleted off",
        console: "class-set gold class=gold was.keep_deleted_seconds=7d keep_deleted_seconds=0",
        file: "classes: [{name: gold, replicas: 3, keep_deleted: 0}]",
    },
    Change {
        kind: ReducesBackups,
        rest: r#"POST volumes {"name": "gone", "size_bytes": 4194304}"#,
        storctl: "volume create gone 4Mi",
        console: "volume-create gone name=gone size_bytes=4Mi",
        file: "volumes: [{name: gone, size: 4Mi}]",
    },
    Change {
        kind: DeletesData,
        rest: "DELETE volumes/d ",
        storctl: "volume delete d --yes",
        console: "volume-delete d volume=d",
        file: "",
    },
];

/// The console as a browser without scripts uses it.
struct Console<'a>(&'a Cluster);

impl Console<'_> {
    /// Returns the status and the page.
    fn request(&self, path: &str, fields: &[&str]) -> anyhow::Result<(u16, String)> {
        let jar = self.0.scratch().join("cookies").to_string_lossy().into_owned();
        let url = format!("https://127.0.0.1:{}/ui{path}", self.0.port("c1")?);
        let mut arguments = vec![
            "-sk",
            "--noproxy",
            "*",
            "-b",
            &jar,
            "-c",
            &jar,
            "-w",
            "\n%{http_code}",
            &url,
        ];
        arguments.extend(fields.iter().flat_map(|field| ["--data-urlencode", field]));
        let output = run_ok("curl", &arguments)?;
        let (page, status) = output.trim_end().rsplit_once('\n').unwrap_or(("", output.trim()));
        Ok((status.parse()?, page.to_owned()))
    }

    fn log_in(&self) -> anyhow::Result<()> {
        let token = fs::read_to_string(self.0.dir().join("admin.token"))?;
        self.request("/login", &[&format!("token={}", token.trim())])
            .map(drop)
    }

    fn submit(&self, action: &str, fields: &[&str]) -> anyhow::Result<(u16, String)> {
        let (_, page) = self.request("", &[])?;
        let (_, rest) = page
            .split_once(r#"name="csrf" value=""#)
            .context("not logged in")?;
        let csrf = format!("csrf={}", rest.split('"').next().unwrap_or_default());
        self.request(&format!("/actions/{action}"), &[fields, &[&csrf]].concat())
    }
}

/// The field that binds a form to the plan on its page.
fn shown_in(page: &str) -> String {
    let (_, rest) = page.split_once(r#"name="confirmed" value=""#).unwrap_or_default();
    format!("confirmed={}", rest.split('"').next().unwrap_or_default())
}

/// Starts `storctl` at a terminal.
fn terminal(cluster: &Cluster, line: &str) -> anyhow::Result<Child> {
    Ok(Command::new("script")
        .args(["--quiet", "--return", "--command"])
        .arg(format!("{} {line}", cluster.program("storctl").display()))
        .arg("/dev/null")
        .env("STOR_URL", cluster.client().urls().join(","))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?)
}

/// Types `answer`. Returns the exit status and the screen.
fn answer(mut child: Child, answer: &str) -> anyhow::Result<(i32, String)> {
    let mut keyboard = child.stdin.take().context("no standard input")?;
    writeln!(keyboard, "{answer}")?;
    let output = child.wait_with_output()?;
    Ok((
        output.status.code().unwrap_or(-1),
        String::from_utf8_lossy(&output.stdout).into_owned(),
    ))
}

/// The text of a message up to its first command or its last full stop, which the clients format differently.
fn plain(message: &str) -> &str {
    message
        .split('`')
        .next()
        .unwrap_or_default()
        .trim_end_matches('.')
}

/// Checks that every client names the consequence and stops. Then `client` confirms the change.
fn check(cluster: &Cluster, change: &Change, client: usize) -> anyhow::Result<()> {
    let before = cluster.storctl_line("dump")?;
    let [method, path, body] = change.rest.splitn(3, ' ').collect::<Vec<_>>()[..] else {
        anyhow::bail!("incomplete request");
    };
    let response = http::request(
        &cluster.socket("c1"),
        method,
        &format!("/api/v1/{path}?dry_run=true"),
        body,
    )?;
    let plan: Plan = serde_json::from_str(&response.body).context(response.body)?;
    let [verdict] = plan.consequences.as_slice() else {
        anyhow::bail!("REST: {plan:?}");
    };
    ensure!(verdict.kind == change.kind, "REST: {plan:?}");
    let (word, message) = (change.kind.word(), plain(&verdict.message));

    let line = change.storctl.trim_end_matches(" --yes");
    let planned: Plan = serde_json::from_value(json(cluster, &format!("{line} --dry-run"))?)?;
    ensure!(planned.consequences == plan.consequences, "storctl: {planned:?}");
    let (status, screen) = answer(terminal(cluster, line)?, "n")?;
    ensure!(
        status == 1 && screen.contains(message) && screen.contains("[y/N]"),
        "storctl: {status} {screen}"
    );

    let [action, confirmation, fields @ ..] = &change.console.split(' ').collect::<Vec<_>>()[..] else {
        anyhow::bail!("incomplete form");
    };
    let (status, page) = Console(cluster).submit(action, fields)?;
    let is_shown = page.contains(&format!(r#"data-consequence="{word}""#)) && page.contains(message);
    ensure!(
        status == 400 && is_shown && page.contains(r#"id="confirm""#),
        "console: {status} {page}"
    );

    if !change.file.is_empty() {
        let (status, output) = with_file(cluster, "apply --allow none", change.file)?;
        let is_shown = output.contains(message) && output.contains(&format!("--allow {word}"));
        ensure!(status == 4 && is_shown, "apply: {status} {output}");
    }
    ensure!(
        cluster.storctl_line("dump")? == before,
        "a client has made the change"
    );

    let (is_done, output) = match client {
        0 => {
            let (status, _, error) = cluster.storctl(&change.storctl.split(' ').collect::<Vec<_>>())?;
            // A script that needed no confirmation with an earlier release gets a warning.
            (
                status == 0 && (line != change.storctl || error.contains(message)),
                error,
            )
        }
        1 => answer(terminal(cluster, line)?, "y").map(|(status, screen)| (status == 0, screen))?,
        2 if !change.file.is_empty() => {
            let (status, output) = with_file(cluster, &format!("apply --allow {word}"), change.file)?;
            (status == 0 && output.contains(message), output)
        }
        _ => {
            let (typed, shown) = (format!("confirm={confirmation}"), shown_in(&page));
            let (status, page) = Console(cluster).submit(action, &[fields, &[&typed, &shown]].concat())?;
            (status < 400, page)
        }
    };
    ensure!(
        is_done && cluster.storctl_line("dump")? != before,
        "client {client} has not made the change: {output}"
    );
    Ok(())
}

#[test]
fn every_client_gives_the_same_verdict() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(cluster, SETUP)?;
        Console(cluster).log_in()?;
        let mut problems = Vec::new();
        for (number, change) in CHANGES.iter().enumerate() {
            let result = check(cluster, change, number % 4);
            problems.extend(result.err().map(|error| format!("{}: {error:#}", change.storctl)));
        }
        ensure!(problems.is_empty(), "{}", problems.join("\n\n"));

        // Creating what exists is no risk, and no success either.
        let planned = json(cluster, "snapshot create a@s --dry-run --if-exists keep")?;
        ensure!(
            planned["consequences"][0]["kind"] == "already-exists",
            "{planned}"
        );
        let (status, page) = Console(cluster).submit("snapshot-create", &["volume=a", "name=s"])?;
        ensure!(
            status == 409 && page.contains("already exists"),
            "{status} {page}"
        );
        cluster.wait_healthy()
    })
}

#[test]
fn a_confirmation_holds_only_for_the_plan_that_was_shown() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(cluster, "volume create a 4Mi --replicas 3\nvolume create b 4Mi")?;
        let console = Console(cluster);
        console.log_in()?;
        let submit = |fields: &[&str]| {
            let form = ["volume=a", "was.replicas=3", "confirm=a"];
            let (status, page) = console.submit("volume-replicas", &[&form, fields].concat())?;
            let confirmed = shown_in(&page);
            anyhow::Ok((status, page, confirmed))
        };
        let (.., for_two) = submit(&["replicas=2", "intent=preview"])?;
        let (status, page, for_one) = submit(&["replicas=1", &for_two])?;
        ensure!(
            status == 409 && page.contains("only 1 of its 3"),
            "{status} {page}"
        );
        ensure!(json(cluster, "volume describe a")?["replicas"][2]["leaving"] != true);
        ensure!(submit(&["replicas=1", &for_one])?.0 < 400);

        // While the question is open, another volume gets the name.
        let mut child = terminal(cluster, "volume delete b")?;
        let (mut screen, output) = (Vec::new(), child.stdout.as_mut().context("no output")?);
        while !screen.ends_with(b"[y/N]") {
            let mut byte = [0];
            output.read_exact(&mut byte)?;
            screen.extend(byte);
        }
        run_all(cluster, "volume rename b old\nvolume create b 4Mi")?;
        let (status, screen) = answer(child, "y")?;
        ensure!(
            status == 4 && screen.contains("not confirmed"),
            "{status} {screen}"
        );
        run_all(cluster, "volume describe b\nvolume describe old")
    })
}
