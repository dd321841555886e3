//! Startup failures of the daemons and of quickstart. A process that cannot start must leave its directory
//! unchanged.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use rustix::process::Signal;
use stor_api::calls;
use stor_api::objects::{ControllerRole, MemberRole, NodeState, PoolState};
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster, STORAGE};
use stor_tests::volume::{self, Volume};
use stor_tests::{process, wait};

/// Restarts a killed daemon that is expected to exit on its own, and returns its new log output.
fn start_expecting_exit(cluster: &Cluster, name: &str) -> anyhow::Result<String> {
    let before = cluster.log(name).len();
    cluster.start_script(name, &[])?;
    wait::until(wait::LONG, &format!("{name} has exited"), || {
        Ok(cluster.log(name).len() > before && cluster.pid(name).is_none())
    })?;
    let log = cluster.log(name);
    let output = log.get(before..).unwrap_or_default().to_owned();
    println!("{name}: {}", output.trim_end());
    Ok(output)
}

#[test]
fn daemon_reports_port_in_use_and_starts_once_it_is_free() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        for name in ["s1", "c3"] {
            let port = cluster.port(name)?;
            cluster.kill(&[name])?;
            let listener = wait::that(wait::LONG, &format!("the test has bound port {port}"), || {
                Ok(TcpListener::bind(("127.0.0.1", port)).map_err(|error| error.to_string()))
            })?;
            let output = start_expecting_exit(cluster, name)?;
            ensure!(
                output.contains(&port.to_string()),
                "the error does not name port {port}: {output}"
            );
            ensure!(
                output.contains("in use"),
                "the error does not give the reason: {output}"
            );
            drop(listener);
            cluster.start_again(&[name])?;
            cluster.wait_healthy()?;
        }
        Ok(())
    })
}

/// Runs a `stor-controller` command that is expected to fail, and returns its stderr.
fn run_failing_controller(cluster: &Cluster, args: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(cluster.program("stor-controller"))
        .args(args)
        .stdin(Stdio::null())
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    println!("stor-controller {}\n{}", args.join(" "), stderr.trim_end());
    ensure!(!output.status.success(), "the command succeeded unexpectedly");
    Ok(stderr)
}

#[test]
fn failed_controller_setup_leaves_nothing_behind() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let dir = cluster.scratch().join("c9");
        let path = dir.display().to_string();
        let address = |index| format!("127.0.0.1:{}", cluster.spare_port(index));
        let (peer, api) = (address(0), address(1));
        let common_args = [
            "--dir",
            &path,
            "--name",
            "c9",
            "--peer-listen",
            &peer,
            "--api-listen",
            &api,
        ];
        for busy_address in [&peer, &api] {
            let listener = TcpListener::bind(busy_address.as_str())?;
            let stderr = run_failing_controller(cluster, &[&["init", "--run"], &common_args[..]].concat())?;
            ensure!(
                stderr.contains(busy_address.as_str()) && stderr.contains("in use"),
                "{stderr}"
            );
            ensure!(
                !dir.exists(),
                "a cluster was initialized although its listen address was in use"
            );
            drop(listener);
        }
        fs::create_dir(&dir)?;
        fs::write(dir.join("letters"), "dear")?;
        let seed = format!("https://127.0.0.1:{}", cluster.peer_port("c1")?);
        let token = cluster
            .write_token(MemberRole::Controller, "c9")?
            .display()
            .to_string();
        let join = ["join", "--seed", &seed, "--join-token-file", &token];
        for verb in [&["init"][..], &join] {
            let stderr = run_failing_controller(cluster, &[verb, &common_args[..]].concat())?;
            ensure!(
                stderr.contains("letters"),
                "the error does not name the conflicting file: {stderr}"
            );
            let entries: Vec<_> = fs::read_dir(&dir)?.collect::<Result<_, _>>()?;
            ensure!(entries.len() == 1, "{entries:?}");
        }
        fs::remove_dir_all(&dir)?;
        let mut named = common_args;
        named[3] = "c1";
        let stderr = run_failing_controller(cluster, &[&join, &named[..]].concat())?;
        ensure!(
            stderr.contains("c1") && stderr.contains("c9"),
            "the error does not say that the token is for another controller: {stderr}"
        );
        let c1_token = cluster
            .write_token(MemberRole::Controller, "c1")?
            .display()
            .to_string();
        let join_as_c1 = ["join", "--seed", &seed, "--join-token-file", &c1_token];
        let stderr = run_failing_controller(cluster, &[&join_as_c1, &named[..]].concat())?;
        ensure!(stderr.contains("c1"), "{stderr}");
        ensure!(
            !dir.exists(),
            "the directory of the rejected controller was not removed"
        );
        cluster.wait_healthy()?;
        let controllers = cluster.run(cluster.client().controllers())?;
        ensure!(controllers.len() == CONTROLLERS.len(), "{controllers:?}");
        join_retries_unreachable_seed(cluster, &common_args, &token)?;
        fs::remove_dir_all(&dir)?;
        add_and_remove_controller(cluster, &path, &peer, &api)
    })
}

/// Adds a fourth controller as a voter, then removes it.
fn add_and_remove_controller(cluster: &Cluster, dir: &str, peer: &str, api: &str) -> anyhow::Result<()> {
    let common_args = ["--dir", dir, "--peer-listen", peer, "--api-listen", api];
    let add = |name: &str| cluster.storctl(&[&["controller", "add", name], &common_args[..]].concat());
    let (exit, _, output) = add("c1")?;
    ensure!(
        exit == 4 && output.contains("controller c1 already exists"),
        "exit status {exit}: {output}"
    );
    let (exit, output, stderr) = add("c4")?;
    println!("{output}{stderr}");
    ensure!(
        exit == 0 && output.contains("added as a voting member"),
        "exit status {exit}: {stderr}"
    );
    // Simulate an interruption just before the setup was marked as complete.
    let settings = Path::new(dir).join("controller.json");
    let text = fs::read_to_string(&settings)?;
    let incomplete = text.replace(r#""complete": true"#, r#""complete": false"#);
    ensure!(incomplete != text, "{text}");
    fs::write(&settings, incomplete)?;
    let (exit, _, stderr) = add("c4")?;
    ensure!(
        exit == 0,
        "the repeated command failed with exit status {exit}: {stderr}"
    );
    ensure!(
        fs::read_to_string(&settings)? == text,
        "the repeated command did not resume the interrupted setup"
    );
    let voters = || -> anyhow::Result<Vec<String>> {
        let mut all = cluster.run(cluster.client().controllers())?;
        all.retain(|controller| controller.role != ControllerRole::Learner);
        Ok(all.into_iter().map(|controller| controller.name).collect())
    };
    ensure!(voters()?.contains(&"c4".to_owned()), "{:?}", voters()?);
    let (exit, _, output) = cluster.storctl(&["controller", "remove", "c4", "--yes"])?;
    ensure!(exit == 0, "exit status {exit}: {output}");
    ensure!(voters()?.len() == CONTROLLERS.len(), "{:?}", voters()?);
    cluster.wait_healthy()
}

/// A joining controller that cannot reach its seed logs this immediately and keeps retrying.
fn join_retries_unreachable_seed(cluster: &Cluster, common_args: &[&str], token: &str) -> anyhow::Result<()> {
    let seed = format!("127.0.0.1:{}", cluster.spare_port(2));
    let log = cluster.scratch().join("join.log");
    let mut child = Command::new(cluster.program("stor-controller"))
        .args([
            "join",
            "--seed",
            &format!("https://{seed}"),
            "--join-token-file",
            token,
        ])
        .args(common_args)
        .stdin(Stdio::null())
        .stderr(fs::File::create(&log)?)
        .spawn()?;
    let output = wait::that(
        wait::LONG,
        "the controller logs that the seed is unreachable",
        || {
            let text = fs::read_to_string(&log)?;
            Ok(if text.contains(&seed) && text.contains("cannot be reached") {
                Ok(text)
            } else {
                Err(text)
            })
        },
    );
    let exit_status = child.try_wait()?;
    child.kill()?;
    child.wait()?;
    println!("{}", output?);
    ensure!(
        exit_status.is_none(),
        "the controller exited, but must keep retrying because the seed may start later"
    );
    Ok(())
}

#[test]
fn satellite_validates_node_name_before_creating_state() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let state = cluster.scratch().join("state");
        let output = Command::new(cluster.program("stor-satellite"))
            .args([
                "run",
                "--node",
                "Z Z",
                "--controller",
                "https://127.0.0.1:1",
                "--state-dir",
            ])
            .arg(&state)
            .stdin(Stdio::null())
            .output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        println!("{stderr}");
        ensure!(output.status.code() == Some(2), "{}", output.status);
        ensure!(
            stderr.contains("Z Z") && stderr.contains("lower-case"),
            "{stderr}"
        );
        ensure!(!state.exists(), "the satellite created its state directory");
        Ok(())
    })
}

#[test]
fn quickstart_starts_without_a_corrupt_controller() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let history = {
            let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
            let medium = volume.attach_socket()?;
            volume.fill(&medium, 512)?
        };
        cluster.stop_quickstart()?;
        let settings = cluster.dir().join("c2").join("controller.json");
        fs::write(&settings, "{")?;
        cluster.resume_quickstart_without("c2")?;
        let output = cluster.quickstart_output();
        for word in ["controller c2", "controller.json", "storctl controller remove c2"] {
            ensure!(
                output.contains(word),
                "the output does not contain {word}: {output}"
            );
        }
        let volume = Volume::of(cluster, "db1");
        let medium = volume.medium(&volume.wait_attached(CLIENT)?)?;
        volume.verify_and_detach(CLIENT, &medium, history)?;
        // The suggested command fixes the problem.
        let (exit, _, output) = cluster.storctl(&["controller", "remove", "c2", "--yes"])?;
        ensure!(exit == 0, "{output}");
        cluster.stop_quickstart()?;
        fs::remove_dir_all(cluster.dir().join("c2"))?;
        cluster.resume_quickstart()?;
        cluster.wait_healthy()
    })
}

#[test]
fn running_quickstart_prints_its_messages_as_separate_documents() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        cluster.stop_quickstart()?;
        let errors = cluster.scratch().join("stderr");
        let mut quickstart = Command::new(cluster.program("storctl"))
            .args(["quickstart", "-o", "yaml", "--dir"])
            .arg(cluster.dir())
            .stdout(Stdio::null())
            .stderr(fs::File::create(&errors)?)
            .spawn()?;
        let reported = wait::until(wait::LONG, "the running quickstart has reported", || {
            Ok(fs::read_to_string(&errors)?.contains("starting satellites"))
        });
        process::signal(quickstart.id().try_into()?, Signal::TERM, &cluster.dir())?;
        ensure!(quickstart.wait()?.success());
        reported?;
        let text = fs::read_to_string(&errors)?;
        let (_, later) = text.split_once("\n---\n").context("only one document")?;
        ensure!(later.contains("stopping the cluster"), "{text}");
        cluster.resume_quickstart()
    })
}

/// Sets a version number in a JSON file, and returns the previous content of the file.
fn set_version(path: &Path, key: &str, version: u32) -> anyhow::Result<String> {
    let before = fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
    let mut value: serde_json::Value = serde_json::from_str(&before)?;
    let field = value
        .get_mut(key)
        .with_context(|| format!("{} has no {key}", path.display()))?;
    *field = version.into();
    fs::write(path, value.to_string())?;
    Ok(before)
}

#[test]
fn state_from_newer_version_is_rejected_and_unchanged() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let history = volume.fill(&medium, 512)?;
        volume.detach(CLIENT)?;
        for (name, file, key) in [
            ("s1", "satellite.json", "version"),
            ("c2", "controller.json", "format"),
        ] {
            let path = cluster.dir().join(name).join(file);
            cluster.kill(&[name])?;
            let before = set_version(&path, key, 99)?;
            let newer = fs::read_to_string(&path)?;
            let output = start_expecting_exit(cluster, name)?;
            ensure!(
                output.contains("99") && output.contains(file.trim_end_matches(".json")),
                "{output}"
            );
            ensure!(
                fs::read_to_string(&path)? == newer,
                "{} was changed",
                path.display()
            );
            fs::write(&path, before)?;
            cluster.start_again(&[name])?;
            cluster.wait_healthy()?;
        }
        check_newer_pool_format(cluster)?;
        volume.wait_in_sync()?;
        let medium = volume.attach_socket()?;
        volume.verify_and_detach(CLIENT, &medium, history)
    })
}

/// A pool with a newer format version is marked as failed, and its satellite keeps running.
fn check_newer_pool_format(cluster: &Cluster) -> anyhow::Result<()> {
    let marker = cluster.dir().join("s1/pool/stor-pool.json");
    cluster.kill(&["s1"])?;
    let before = set_version(&marker, "version", 99)?;
    cluster.start_again(&["s1"])?;
    cluster.wait_node("s1", NodeState::Online)?;
    let pool = wait::that(wait::LONG, "the pool is reported as failed", || {
        let pool = cluster.run(cluster.client().pool("sp01", "s1"))?;
        Ok(if pool.state == PoolState::Failed {
            Ok(pool)
        } else {
            Err(format!("{pool:?}"))
        })
    })?;
    println!("the pool: {}", pool.error);
    ensure!(
        pool.error.contains("99") && pool.error.contains("stor-pool.json"),
        "{}",
        pool.error
    );
    cluster.kill(&["s1"])?;
    fs::write(&marker, before)?;
    cluster.start_again(&["s1"])?;
    cluster.wait_healthy()
}

/// Corrupts every page of a file except the first, like a disk that returns wrong data. Returns the original
/// content.
fn corrupt(path: &Path) -> anyhow::Result<Vec<u8>> {
    let before = fs::read(path).with_context(|| format!("reading {}", path.display()))?;
    let mut corrupted = before.clone();
    ensure!(
        corrupted.len() > 8192,
        "{} has only {} bytes",
        path.display(),
        corrupted.len()
    );
    corrupted
        .iter_mut()
        .skip(4096)
        .step_by(7)
        .for_each(|byte| *byte ^= 0x5a);
    fs::write(path, corrupted)?;
    Ok(before)
}

/// The other controllers keep working, and the affected one rejoins when its files are restored.
#[test]
fn controller_with_corrupt_log_reports_it_and_exits() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        // Shut down cleanly, so that the whole log is in `log.db` and not in its WAL file.
        let pid = cluster.pid("c3").context("c3 is not running")?;
        process::signal(pid, Signal::TERM, &cluster.dir())?;
        wait::until(wait::LONG, "c3 has exited", || Ok(process::has_exited(pid)))?;
        let path = cluster.dir().join("c3/log.db");
        let before = corrupt(&path)?;
        let output = start_expecting_exit(cluster, "c3")?;
        ensure!(
            output.contains("log.db") && output.contains("corrupted"),
            "the error does not report the corrupt file: {output}"
        );
        ensure!(
            output.contains("join"),
            "the error does not say how to recover: {output}"
        );
        // Two of the three controllers still form a quorum.
        cluster.run(
            cluster
                .client()
                .send(calls::create_volume(&volume::spec("db1", 1 << 20))),
        )?;
        // c3 has acknowledged nothing since it stopped, so it is safe to restore the files that it had then.
        fs::write(&path, before)?;
        cluster.start_again(&["c3"])?;
        cluster.wait_healthy()
    })
}

/// Runs a quickstart that is expected to fail, and returns its exit status and stderr.
fn run_failing_quickstart(cluster: &Cluster) -> anyhow::Result<(i32, String)> {
    let output = Command::new(cluster.program("storctl"))
        .args(["quickstart", "--dir"])
        .arg(cluster.dir())
        .stdin(Stdio::null())
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    println!("storctl quickstart\n{}", stderr.trim_end());
    ensure!(
        output.stdout.is_empty(),
        "{}",
        String::from_utf8_lossy(&output.stdout)
    );
    Ok((output.status.code().unwrap_or(-1), stderr))
}

/// Returns the device path or NBD URI of the demo volume from the quickstart output. Checks that it matches
/// the attachment that the cluster reports.
fn demo_location(cluster: &Cluster) -> anyhow::Result<String> {
    let output = wait::that(
        wait::LONG,
        "quickstart reports that the cluster is running",
        || {
            let output = cluster.quickstart_output();
            let is_up = output.contains("Press Ctrl-C to stop the cluster");
            Ok(if is_up { Ok(output) } else { Err(output) })
        },
    )?;
    let mut lines = output
        .lines()
        .skip_while(|line| !line.starts_with("  volume demo "));
    let location = lines.nth(1).and_then(|line| line.trim().strip_prefix("on k1: "));
    let location = location
        .with_context(|| format!("the output does not give the location of the demo volume:\n{output}"))?;
    let attachment = Volume::of(cluster, "demo").attachment(CLIENT)?;
    ensure!(
        [&attachment.device, &attachment.nbd_uri].contains(&&location.to_owned()),
        "location {location} does not match {attachment:?}"
    );
    Ok(location.to_owned())
}

#[test]
fn conflicting_quickstart_is_rejected_without_side_effects() -> anyhow::Result<()> {
    cluster::with_demo(|cluster| {
        let location = demo_location(cluster)?;
        let history = {
            let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
            let medium = volume.attach_socket()?;
            volume.fill(&medium, 512)?
        };
        let daemons = || CONTROLLERS.iter().chain(&STORAGE).chain([&CLIENT]);
        let before: Vec<_> = daemons().map(|name| cluster.pid(name)).collect();
        let (exit, stderr) = run_failing_quickstart(cluster)?;
        ensure!(
            exit == 4 && stderr.contains("already running"),
            "exit status {exit}: {stderr}"
        );
        let after: Vec<_> = daemons().map(|name| cluster.pid(name)).collect();
        ensure!(before == after, "{before:?} became {after:?}");

        cluster.stop_quickstart()?;
        let record = cluster.dir().join("quickstart.json");
        let content = set_version(&record, "version", 99)?;
        let newer = fs::read_to_string(&record)?;
        let (exit, stderr) = run_failing_quickstart(cluster)?;
        ensure!(
            exit == 4 && stderr.contains("newer"),
            "exit status {exit}: {stderr}"
        );
        ensure!(
            fs::read_to_string(&record)? == newer,
            "quickstart.json was changed"
        );
        fs::write(&record, content)?;

        // Quickstart would move a satellite to a free port. It cannot move a controller, because the other
        // controllers store its address.
        let port = cluster.port("c2")?;
        let listener = TcpListener::bind(("127.0.0.1", port))?;
        let (exit, stderr) = run_failing_quickstart(cluster)?;
        ensure!(
            exit == 4 && stderr.contains(&port.to_string()),
            "exit status {exit}: {stderr}"
        );
        let remaining = process::all_of(&cluster.dir());
        ensure!(
            remaining.is_empty(),
            "quickstart left processes running: {remaining:?}"
        );
        // The processes that quickstart had already started shut down without being killed.
        ensure!(!stderr.contains("killing"), "{stderr}");
        drop(listener);

        // Restart the same cluster. Its volumes are attached at the same locations.
        cluster.resume_quickstart()?;
        let new_location = demo_location(cluster)?;
        ensure!(
            new_location == location,
            "the demo volume moved from {location} to {new_location}"
        );
        let volume = Volume::of(cluster, "db1");
        let medium = volume.medium(&volume.wait_attached(CLIENT)?)?;
        volume.verify_and_detach(CLIENT, &medium, history)
    })
}
