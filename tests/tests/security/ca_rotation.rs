//! CA rotation under load, rejection of revoked keys, and checks that no secret is leaked.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::client::{Client, Options};
use stor_api::objects::{MemberRole, NodeState};
use stor_pki::{CertificateAuthority, Credentials, DataStream, Identity, PrivateKey, Trust};
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster, STORAGE};
use stor_tests::secrets::{Processes, Secrets};
use stor_tests::volume::{self, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::{certificates, floods};
use crate::control_plane::backup;

/// Timeout for one API call, including a leader election.
const CALL_TIMEOUT: Duration = Duration::from_mins(1);
/// The line in a daemon's start script that enables debug logging.
const DEBUG_LOGGING: &str = "export STOR_LOG=debug\n";
/// Delay between the calls of the polling client.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An API client that connects over the network with only a token, without a CA file.
fn client(cluster: &Cluster, token: &Path) -> anyhow::Result<Client> {
    let urls: anyhow::Result<Vec<String>> = CONTROLLERS
        .iter()
        .map(|name| Ok(format!("https://127.0.0.1:{}", cluster.port(name)?)))
        .collect();
    Ok(Client::new(&Options {
        urls: urls?,
        token_file: Some(token.to_owned()),
        ca_file: None,
        timeout: CALL_TIMEOUT,
    })?)
}

/// Starts a task that polls the API, each time over new connections, until the returned flag is set. The task
/// returns the number of responses, or the first error.
fn start_polling(cluster: &Cluster, token: &Path) -> anyhow::Result<(Arc<AtomicBool>, PollingTask)> {
    let stop = Arc::new(AtomicBool::new(false));
    let (stopped, token) = (Arc::clone(&stop), token.to_owned());
    let urls = client(cluster, &token)?.urls().to_vec();
    let poller = cluster.spawn(async move {
        let mut responses = 0;
        while !stopped.load(Ordering::SeqCst) {
            let client = Client::new(&Options {
                urls: urls.clone(),
                token_file: Some(token.clone()),
                ca_file: None,
                timeout: CALL_TIMEOUT,
            })?;
            client
                .nodes()
                .await
                .with_context(|| format!("after {responses} responses"))?;
            responses += 1;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(responses)
    });
    Ok((stop, poller))
}

type PollingTask = tokio::task::JoinHandle<anyhow::Result<u32>>;

/// Loads a node's credentials and trust bundle from its identity file.
fn load_trust(path: &Path) -> anyhow::Result<Trust> {
    Ok(Trust::new(Credentials::load(path)?.context("no credentials")?)?)
}

/// Whether the data port of storage node `node` accepts a connection with the credentials in `peer`.
pub(crate) fn accepts_connection(cluster: &Cluster, node: &str, peer: &Trust) -> anyhow::Result<bool> {
    use std::io::Read as _;
    let stream = std::net::TcpStream::connect(("127.0.0.1", cluster.port(node)?))?;
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    let Ok(mut stream) = DataStream::new(peer, node, false, stream) else {
        return Ok(false);
    };
    // The client completes its side of the handshake first. A rejected client then sees the connection close,
    // while the read of an accepted client times out.
    let read = stream.read(&mut [0; 1]);
    Ok(read.is_err_and(|error| {
        matches!(
            error.kind(),
            std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut
        )
    }))
}

/// Whether the controllers renew the certificate of `node` for a client with the credentials in `peer`.
pub(crate) fn can_renew(cluster: &Cluster, node: &str, peer: &Trust) -> anyhow::Result<bool> {
    let controllers: anyhow::Result<Vec<String>> = CONTROLLERS
        .iter()
        .map(|name| Ok(format!("127.0.0.1:{}", cluster.peer_port(name)?)))
        .collect();
    let (controllers, identity) = (controllers?, Identity::node(node));
    let limit = Duration::from_secs(3);
    let renewed = cluster.run(stor_pki::renew(&controllers, peer, &identity, &[], limit));
    Ok(renewed.is_ok())
}

/// Restarts all daemons with debug logging.
fn enable_debug_logging(cluster: &Cluster) -> anyhow::Result<()> {
    for entry in fs::read_dir(cluster.dir().join("run"))? {
        let script = entry?.path();
        if script.extension().is_some_and(|end| end == "start") {
            let text = fs::read_to_string(&script)?;
            fs::write(
                &script,
                text.replacen("set -eu\n", &format!("set -eu\n{DEBUG_LOGGING}"), 1),
            )?;
        }
    }
    let names: Vec<&str> = CONTROLLERS.into_iter().chain(STORAGE).chain([CLIENT]).collect();
    cluster.kill(&names)?;
    cluster.start_again(&names)?;
    for node in STORAGE.into_iter().chain([CLIENT]) {
        cluster.wait_node(node, NodeState::Online)?;
    }
    cluster.wait_healthy()
}

/// Returns the controllers to the default log level. With a thousand clients, debug logging triples a
/// controller's work, and on a busy machine it would lose leadership. Each controller also renews its
/// certificate during the restart.
fn disable_debug_logging(cluster: &Cluster) -> anyhow::Result<()> {
    for name in CONTROLLERS {
        let script = cluster.dir().join("run").join(format!("{name}.start"));
        let text = fs::read_to_string(&script)?;
        ensure!(
            text.contains(DEBUG_LOGGING),
            "debug logging was not enabled for {name}"
        );
        fs::write(&script, text.replace(DEBUG_LOGGING, ""))?;
        certificates::check_renewal(cluster, name)?;
        cluster.wait_healthy()?;
    }
    Ok(())
}

/// The rotation alone, without the faults and floods of the next test.
#[test]
fn ca_rotation_replaces_every_certificate_while_volume_is_written() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(100)?;
        let old =
            CertificateAuthority::from_pem(&fs::read_to_string(cluster.dir().join("c1/authority.pem"))?)?;
        // The command is rejected while a controller is unreachable, and repeating it continues the rotation.
        wait::that(wait::LONG, "the rotation is complete", || {
            let (status, _, stderr) = cluster.storctl(&["controller", "rotate-authority", "--yes"])?;
            Ok(if status == 0 { Ok(()) } else { Err(stderr) })
        })?;
        for name in CONTROLLERS.into_iter().chain(STORAGE).chain([CLIENT]) {
            let identity = cluster.dir().join(name).join("identity.pem");
            wait::until(
                wait::LONG,
                &format!("{name} has a certificate of the new CA"),
                || {
                    let credentials = Credentials::load(&identity)?.context("no credentials")?;
                    Ok(credentials.roots().first().context("no root")? != old.certificate())
                },
            )?;
        }
        writer.wait_for(100)?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn ca_rotation_survives_faults_and_old_keys_are_rejected() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        enable_debug_logging(cluster)?;
        let processes = Processes::watch();
        let (mut secrets, token) = (Secrets::default(), cluster.scratch().join("ci.token"));
        let file = token.display().to_string();
        cluster.storctl_ok(&["token", "create", "ci", "--role", "admin", "--file", &file])?;
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        let (stop, poller) = start_polling(cluster, &token)?;
        writer.wait_for(100)?;
        let identity = |name: &str| cluster.dir().join(name).join("identity.pem");
        let stolen = cluster.dir().join("c1/authority.pem");
        let old = CertificateAuthority::from_pem(&fs::read_to_string(&stolen)?)?;
        secrets.add_key(&stolen)?;
        let old_token = cluster.scratch().join("old.token");
        fs::copy(&token, &old_token)?;

        rotate(cluster, &volume, &writer)?;
        for name in CONTROLLERS.into_iter().chain(STORAGE).chain([CLIENT]) {
            let credentials = Credentials::load(&identity(name))?.context("no credentials")?;
            let first = credentials.roots().first().context("the trust bundle is empty")?;
            ensure!(
                first != old.certificate(),
                "{name} still has a certificate from the old CA"
            );
        }
        ensure!(accepts_connection(cluster, "s1", &load_trust(&identity("s2"))?)?);

        // The token still pins the old CA, so the rotation cannot be finished yet.
        let (status, _, stderr) = cluster.storctl(&["controller", "rotate-authority", "--finish"])?;
        ensure!(status == 4 && stderr.contains("token ci"), "{status} {stderr}");
        let url = format!("https://127.0.0.1:{}", cluster.port("c2")?);
        cluster.storctl_ok(&["token", "renew", "--url", &url, "--token-file", &file])?;
        let admin = cluster.dir().join("admin.token").display().to_string();
        cluster.storctl_ok(&["token", "renew", "--url", &url, "--token-file", &admin])?;
        cluster.storctl_ok(&["controller", "rotate-authority", "--finish"])?;
        writer.wait_for(100)?;

        // A certificate signed with the old CA's key no longer grants access.
        let forged = |node: &str| -> anyhow::Result<Trust> {
            let (key, subject) = (PrivateKey::generate()?, Identity::node(node));
            let current = Credentials::load(&identity("s2"))?.context("no credentials")?;
            let certificate = old.issue(&subject, &key.public()?, &[])?;
            Ok(Trust::new(Credentials::new(
                &key,
                certificate,
                current.roots().to_vec(),
            )?)?)
        };
        for name in STORAGE {
            ensure!(
                !accepts_connection(cluster, name, &forged("s3")?)?,
                "{name} accepts a forged node certificate"
            );
        }
        ensure!(
            !can_renew(cluster, "s3", &forged("s3")?)?,
            "a forged node certificate was renewed"
        );
        let old_client = client(cluster, &old_token)?.with_timeout(Duration::from_secs(3));
        ensure!(
            cluster.run(old_client.nodes()).is_err(),
            "a controller still presents a certificate from the old CA"
        );

        check_replaced_key_is_revoked(cluster, &identity("s3"))?;
        disable_debug_logging(cluster)?;
        let (text, node) = (fs::read_to_string(&token)?, load_trust(&identity("s2"))?);
        floods::check_flood_is_harmless(cluster, &writer, text.trim(), || can_renew(cluster, "s2", &node))?;
        stop.store(true, Ordering::SeqCst);
        let responses = cluster.run(poller)??;
        println!(
            "{responses} API requests, none failed; longest write {:?}",
            writer.max_latency()
        );
        // Run the backup and the consistency check while the cluster is under load.
        check_no_secret_leaks(cluster, secrets, &token, processes)?;
        check_fsck(cluster, &volume)?;
        writer.wait_for(50)?;
        volume.verify(&medium, &mut writer.stop()?)
    })
}

/// Rotates the CA, first with a controller offline, then with a node offline, and with all controllers killed
/// midway.
fn rotate(cluster: &Cluster, volume: &Volume<'_>, writer: &Writer) -> anyhow::Result<()> {
    let rotate = ["controller", "rotate-authority", "--yes", "--timeout", "3s"];
    cluster.kill(&["c3"])?;
    cluster.leader()?;
    let (status, _, stderr) = cluster.storctl(&rotate)?;
    ensure!(
        status == 4 && stderr.contains("controller c3"),
        "{status} {stderr}"
    );
    cluster.start_again(&["c3"])?;
    cluster.wait_healthy()?;
    cluster.kill(&["s3"])?;
    cluster.wait_node("s3", NodeState::Offline)?;
    let (status, _, stderr) = cluster.storctl(&rotate)?;
    ensure!(status == 7 && stderr.contains("node s3"), "{status} {stderr}");
    cluster.kill(&CONTROLLERS)?;
    cluster.start_again(&CONTROLLERS)?;
    cluster.start_again(&["s3"])?;
    cluster.storctl_ok(&["controller", "rotate-authority", "--yes"])?;
    // Restart s1 to force new data connections.
    certificates::check_renewal(cluster, "s1")?;
    volume.wait_in_sync()?;
    writer.wait_for(100)
}

/// Re-enrolls s3 with a new key, as a replacement machine would, and checks that the old key is revoked.
fn check_replaced_key_is_revoked(cluster: &Cluster, identity: &Path) -> anyhow::Result<()> {
    let before = load_trust(identity)?;
    ensure!(accepts_connection(cluster, "s1", &before)? && can_renew(cluster, "s3", &before)?);
    certificates::check_expiry(cluster, "s3")?;
    cluster.write_token(MemberRole::Node, "s3")?;
    cluster.kill(&["s3"])?;
    cluster.start_again(&["s3"])?;
    wait::until(wait::LONG, "the data ports reject the old key of s3", || {
        Ok(!accepts_connection(cluster, "s1", &before)? && !accepts_connection(cluster, "s2", &before)?)
    })?;
    ensure!(
        !can_renew(cluster, "s3", &before)?,
        "the old key was issued a new certificate"
    );
    ensure!(
        accepts_connection(cluster, "s1", &load_trust(identity)?)?,
        "the new key is rejected too"
    );
    cluster.wait_node("s3", NodeState::Online)
}

/// Checks that `controller fsck` finds nothing at first, and reports a replica whose data file is missing.
fn check_fsck(cluster: &Cluster, volume: &Volume<'_>) -> anyhow::Result<()> {
    cluster.storctl_ok(&["controller", "fsck"])?;
    // With a second replica, a rebuild could replace the damaged one before the check sees it.
    let single = Volume::create(cluster, "single", volume::SIZE, &["s1"])?;
    let (data, _) = single.files("s1")?;
    cluster.kill(&["s1"])?;
    let hidden = data.with_extension("hidden");
    fs::rename(&data, &hidden)?;
    cluster.start_again(&["s1"])?;
    let stdout = wait::that(wait::LONG, "fsck reports the missing file", || {
        let (status, stdout, stderr) = cluster.storctl(&["controller", "fsck"])?;
        let reported = status == 1 && stdout.contains("storctl replica remove single");
        Ok(if reported {
            Ok(stdout)
        } else {
            Err(format!("{status} {stdout}{stderr}"))
        })
    })?;
    println!("{stdout}");
    cluster.kill(&["s1"])?;
    fs::rename(&hidden, &data)?;
    cluster.start_again(&["s1"])?;
    single.wait_in_sync()?;
    volume.wait_in_sync()?;
    Ok(())
}

/// Checks that no secret appears in a log, a command line, an API response, the audit log or a backup.
fn check_no_secret_leaks(
    cluster: &Cluster,
    mut secrets: Secrets,
    token: &Path,
    processes: Processes,
) -> anyhow::Result<()> {
    cluster.storctl_ok(&["tenant", "create", "kc1"])?;
    let (status, join, _) = cluster.storctl(&["tenant", "join-token", "kc1"])?;
    ensure!(status == 0);
    let (status, api, _) = cluster.storctl(&["tenant", "token", "kc1"])?;
    ensure!(status == 0);
    secrets.add_token("the tenant's join token", &join)?;
    secrets.add_token("the tenant's token", &api)?;
    secrets.add_token("token ci", &fs::read_to_string(token)?)?;
    secrets.add_attach_tokens(Volume::of(cluster, "db1").get()?.id.parse()?);
    for entry in fs::read_dir(cluster.dir().join("run"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == "token") {
            secrets.add_token(&path.display().to_string(), &fs::read_to_string(&path)?)?;
        }
    }
    for name in CONTROLLERS {
        secrets.add_key(&cluster.dir().join(name).join("authority.pem"))?;
        let signing = fs::read(cluster.dir().join(name).join("signing-key.p8"))?;
        // In a PKCS #8 encoding of an Ed25519 key, the 32 key bytes follow a 16-byte header.
        secrets.add("a signing key", signing.get(16..48).context("no signing key")?);
    }
    for name in CONTROLLERS.into_iter().chain(STORAGE).chain([CLIENT]) {
        secrets.add_key(&cluster.dir().join(name).join("identity.pem"))?;
    }
    // The error message for a rejected token must not contain the token.
    let wrong = api.trim().replacen("storapi1-", "storapi1-00", 1);
    let file = cluster.scratch().join("wrong.token");
    fs::write(&file, &wrong)?;
    let url = format!("https://127.0.0.1:{}", cluster.port("c1")?);
    let (_, stdout, stderr) = cluster.storctl(&[
        "node",
        "list",
        "--url",
        &url,
        "--token-file",
        &file.display().to_string(),
    ])?;
    secrets.check_not_in("an error", format!("{stdout}{stderr}").as_bytes())?;

    secrets.check_not_in("the backup", &fs::read(backup::check_nightly_backup(cluster)?)?)?;
    for noun in [
        "audit",
        "event",
        "token",
        "tenant",
        "node",
        "volume",
        "controller",
    ] {
        let (_, stdout, stderr) = cluster.storctl(&["-o", "json", noun, "list"])?;
        secrets.check_not_in(noun, format!("{stdout}{stderr}").as_bytes())?;
    }
    for line in processes.end()? {
        secrets.check_not_in(&String::from_utf8_lossy(&line), &line)?;
    }
    let is_log = |path: &Path| path.extension().is_some_and(|end| end == "log");
    let logs: Vec<PathBuf> = [cluster.dir(), cluster.scratch().join("quickstart.log")].into();
    let bytes = secrets.check_not_below(&logs[0], &is_log)?;
    secrets.check_not_in("the output of quickstart", &fs::read(&logs[1])?)?;
    println!("{} MiB of logs contain no secret", bytes >> 20);
    Ok(())
}
