//! Another authority under load, keys that are worth nothing any more, and no secret anywhere but where it belongs.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::client::{Client, Options};
use stor_api::objects::{MemberRole, NodeState};
use stor_pki::{Authority, Credentials, DataStream, Identity, PrivateKey, Trust};
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster, STORAGE};
use stor_tests::secrets::{Processes, Secrets};
use stor_tests::volume::{self, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::{backup, certificates, floods};

/// For one call, election included.
const CALL: Duration = Duration::from_mins(1);
/// In the script that starts a daemon: it tells all it does.
const TALKS: &str = "export STOR_LOG=debug\n";
/// Between calls of the client that goes on asking.
const PAUSE: Duration = Duration::from_millis(100);

/// The API over the network, by a token alone.
fn client(cluster: &Cluster, token: &Path) -> anyhow::Result<Client> {
    let urls: anyhow::Result<Vec<String>> = CONTROLLERS
        .iter()
        .map(|name| Ok(format!("https://127.0.0.1:{}", cluster.port(name)?)))
        .collect();
    Ok(Client::new(&Options {
        urls: urls?,
        token_file: Some(token.to_owned()),
        ca_file: None,
        timeout: CALL,
    })?)
}

/// Goes on asking, each time over new connections, until it is told to end; answers how often. An error ends it.
fn ask_on(cluster: &Cluster, token: &Path) -> anyhow::Result<(Arc<AtomicBool>, Asking)> {
    let end = Arc::new(AtomicBool::new(false));
    let (ended, token) = (Arc::clone(&end), token.to_owned());
    let urls = client(cluster, &token)?.urls().to_vec();
    let asking = cluster.spawn(async move {
        let mut answered = 0;
        while !ended.load(Ordering::SeqCst) {
            let client = Client::new(&Options {
                urls: urls.clone(),
                token_file: Some(token.clone()),
                ca_file: None,
                timeout: CALL,
            })?;
            client
                .nodes()
                .await
                .with_context(|| format!("after {answered} answers"))?;
            answered += 1;
            tokio::time::sleep(PAUSE).await;
        }
        Ok(answered)
    });
    Ok((end, asking))
}

type Asking = tokio::task::JoinHandle<anyhow::Result<u32>>;

/// Who a node is to others, as its file says.
fn papers(path: &Path) -> anyhow::Result<Trust> {
    Ok(Trust::new(
        Credentials::load(path)?.context("there are no papers")?,
    )?)
}

/// Whether a storage node talks to somebody on its data port.
pub(crate) fn serves(cluster: &Cluster, node: &str, who: &Trust) -> anyhow::Result<bool> {
    use std::io::Read as _;
    let stream = std::net::TcpStream::connect(("127.0.0.1", cluster.port(node)?))?;
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    let Ok(mut stream) = DataStream::new(who, node, false, stream) else {
        return Ok(false);
    };
    // The client's side of the handshake is over first: whoever is refused hears the end of it, others nothing.
    let heard = stream.read(&mut [0; 1]);
    Ok(heard.is_err_and(|error| {
        matches!(
            error.kind(),
            std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut
        )
    }))
}

/// Whether the controllers give a node another certificate.
pub(crate) fn renews(cluster: &Cluster, node: &str, who: &Trust) -> anyhow::Result<bool> {
    let controllers: anyhow::Result<Vec<String>> = CONTROLLERS
        .iter()
        .map(|name| Ok(format!("127.0.0.1:{}", cluster.peer_port(name)?)))
        .collect();
    let (controllers, who_it_is) = (controllers?, Identity::node(node));
    let limit = Duration::from_secs(3);
    let renewed = cluster.run(stor_pki::renew(&controllers, who, &who_it_is, &[], limit));
    Ok(renewed.is_ok())
}

/// What it says when it does what it is told; both are printed.
pub(crate) fn storctl(cluster: &Cluster, args: &[&str]) -> anyhow::Result<String> {
    let (status, said, complaint) = cluster.storctl(args)?;
    ensure!(status == 0, "storctl {args:?}: {status}\n{said}{complaint}");
    print!("$ storctl {}\n{said}{complaint}", args.join(" "));
    Ok(said)
}

/// Has all daemons tell all they do, from their next start on.
fn talkative(cluster: &Cluster) -> anyhow::Result<()> {
    for entry in fs::read_dir(cluster.dir().join("run"))? {
        let script = entry?.path();
        if script.extension().is_some_and(|end| end == "start") {
            let text = fs::read_to_string(&script)?;
            fs::write(
                &script,
                text.replacen("set -eu\n", &format!("set -eu\n{TALKS}"), 1),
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

/// Has the controllers tell as much as those that are shipped: one that tells all it does for a thousand clients has three times as much
/// to do, and on a busy machine no time to lead. Each renews its certificate on the way.
fn quiet(cluster: &Cluster) -> anyhow::Result<()> {
    for name in CONTROLLERS {
        let script = cluster.dir().join("run").join(format!("{name}.start"));
        let text = fs::read_to_string(&script)?;
        ensure!(text.contains(TALKS), "{name} was not talkative");
        fs::write(&script, text.replace(TALKS, ""))?;
        certificates::renewed_in_use(cluster, name)?;
        cluster.wait_healthy()?;
    }
    Ok(())
}

/// The rotation alone, without the faults and floods of the next test.
#[test]
fn a_ca_rotation_replaces_every_certificate_while_a_volume_is_written() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(100)?;
        let old = Authority::from_pem(&fs::read_to_string(cluster.dir().join("c1/authority.pem"))?)?;
        // The command is refused while a controller is not reachable, and repeating it continues the rotation.
        wait::that(wait::LONG, "the rotation is complete", || {
            let (status, _, complaint) = cluster.storctl(&["controller", "rotate-authority", "--yes"])?;
            Ok(if status == 0 { Ok(()) } else { Err(complaint) })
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
        volume.closes_well(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn all_certificates_change_under_load_and_old_keys_open_nothing() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        talkative(cluster)?;
        let processes = Processes::watch();
        let (mut secrets, token) = (Secrets::default(), cluster.scratch().join("ci.token"));
        let file = token.display().to_string();
        storctl(
            cluster,
            &["token", "create", "ci", "--role", "admin", "--file", &file],
        )?;
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        let (end, asking) = ask_on(cluster, &token)?;
        writer.wait_for(100)?;
        let identity = |name: &str| cluster.dir().join(name).join("identity.pem");
        let stolen = cluster.dir().join("c1/authority.pem");
        let old = Authority::from_pem(&fs::read_to_string(&stolen)?)?;
        secrets.add_key(&stolen)?;
        let old_token = cluster.scratch().join("old.token");
        fs::copy(&token, &old_token)?;

        rotate(cluster, &volume, &writer)?;
        for name in CONTROLLERS.into_iter().chain(STORAGE).chain([CLIENT]) {
            let papers = Credentials::load(&identity(name))?.context("no papers")?;
            let first = papers.roots().first().context("nobody is believed")?;
            ensure!(
                first != old.certificate(),
                "{name} has a certificate of the old authority"
            );
        }
        ensure!(serves(cluster, "s1", &papers(&identity("s2"))?)?);

        // The token names the old one.
        let (status, _, complaint) = cluster.storctl(&["controller", "rotate-authority", "--finish"])?;
        ensure!(
            status == 4 && complaint.contains("token ci"),
            "{status} {complaint}"
        );
        let url = format!("https://127.0.0.1:{}", cluster.port("c2")?);
        storctl(cluster, &["token", "renew", "--url", &url, "--token-file", &file])?;
        let admin = cluster.dir().join("admin.token").display().to_string();
        storctl(
            cluster,
            &["token", "renew", "--url", &url, "--token-file", &admin],
        )?;
        storctl(cluster, &["controller", "rotate-authority", "--finish"])?;
        writer.wait_for(100)?;

        // Whoever has its key has nothing.
        let forged = |node: &str| -> anyhow::Result<Trust> {
            let (key, who) = (PrivateKey::generate()?, Identity::node(node));
            let believed = Credentials::load(&identity("s2"))?.context("no papers")?;
            let certificate = old.issue(&who, &key.public()?, &[])?;
            Ok(Trust::new(Credentials::new(
                &key,
                certificate,
                believed.roots().to_vec(),
            )?)?)
        };
        for name in STORAGE {
            ensure!(
                !serves(cluster, name, &forged("s3")?)?,
                "{name} serves a forged node"
            );
        }
        ensure!(!renews(cluster, "s3", &forged("s3")?)?, "a forged node is taken");
        let late = client(cluster, &old_token)?.with_timeout(Duration::from_secs(3));
        ensure!(
            cluster.run(late.nodes()).is_err(),
            "the old authority is still shown"
        );

        replaced(cluster, &identity("s3"))?;
        quiet(cluster)?;
        let (text, node) = (fs::read_to_string(&token)?, papers(&identity("s2"))?);
        floods::nobody_notices(cluster, &writer, text.trim(), || renews(cluster, "s2", &node))?;
        end.store(true, Ordering::SeqCst);
        let answered = cluster.run(asking)??;
        println!(
            "{answered} requests of an API client, none failed; longest write {:?}",
            writer.longest()
        );
        // Backups and comparisons are made of a cluster that works.
        secret(cluster, secrets, &token, processes)?;
        compared(cluster, &volume)?;
        writer.wait_for(50)?;
        volume.holds(&medium, &mut writer.stop()?)
    })
}

/// With a member away, and all controllers killed on the way.
fn rotate(cluster: &Cluster, volume: &Volume<'_>, writer: &Writer) -> anyhow::Result<()> {
    let rotate = ["controller", "rotate-authority", "--yes", "--timeout", "3s"];
    cluster.kill(&["c3"])?;
    cluster.leader()?;
    let (status, _, complaint) = cluster.storctl(&rotate)?;
    ensure!(
        status == 4 && complaint.contains("controller c3"),
        "{status} {complaint}"
    );
    cluster.start_again(&["c3"])?;
    cluster.wait_healthy()?;
    cluster.kill(&["s3"])?;
    cluster.wait_node("s3", NodeState::Offline)?;
    let (status, _, complaint) = cluster.storctl(&rotate)?;
    ensure!(
        status == 7 && complaint.contains("node s3"),
        "{status} {complaint}"
    );
    cluster.kill(&CONTROLLERS)?;
    cluster.start_again(&CONTROLLERS)?;
    cluster.start_again(&["s3"])?;
    storctl(cluster, &["controller", "rotate-authority", "--yes"])?;
    // New data connections.
    certificates::renewed_in_use(cluster, "s1")?;
    volume.wait_in_sync()?;
    writer.wait_for(100)
}

/// Another machine takes the place of s3; whoever has its old key is nobody.
fn replaced(cluster: &Cluster, identity: &Path) -> anyhow::Result<()> {
    let before = papers(identity)?;
    ensure!(serves(cluster, "s1", &before)? && renews(cluster, "s3", &before)?);
    certificates::expired(cluster, "s3")?;
    cluster.write_token(MemberRole::Node, "s3")?;
    cluster.kill(&["s3"])?;
    cluster.start_again(&["s3"])?;
    wait::until(wait::LONG, "the old key of s3 opens no data port", || {
        Ok(!serves(cluster, "s1", &before)? && !serves(cluster, "s2", &before)?)
    })?;
    ensure!(
        !renews(cluster, "s3", &before)?,
        "the old key gets a new certificate"
    );
    ensure!(
        serves(cluster, "s1", &papers(identity)?)?,
        "the new one is refused, too"
    );
    cluster.wait_node("s3", NodeState::Online)
}

/// What the nodes hold is what the catalogue says, until a file is gone.
fn compared(cluster: &Cluster, volume: &Volume<'_>) -> anyhow::Result<()> {
    storctl(cluster, &["controller", "fsck"])?;
    let (data, _) = volume.files("s1")?;
    cluster.kill(&["s1"])?;
    let hidden = data.with_extension("hidden");
    fs::rename(&data, &hidden)?;
    cluster.start_again(&["s1"])?;
    let said = wait::that(wait::LONG, "the difference is named", || {
        let (status, said, complaint) = cluster.storctl(&["controller", "fsck"])?;
        let named = status == 1 && said.contains("storctl replica remove db1");
        Ok(if named {
            Ok(said)
        } else {
            Err(format!("{status} {said}{complaint}"))
        })
    })?;
    println!("{said}");
    cluster.kill(&["s1"])?;
    fs::rename(&hidden, &data)?;
    cluster.start_again(&["s1"])?;
    volume.wait_in_sync()?;
    Ok(())
}

/// No secret is in a log, a command line, an answer of the API, the audit log or a backup.
fn secret(cluster: &Cluster, mut secrets: Secrets, token: &Path, processes: Processes) -> anyhow::Result<()> {
    storctl(cluster, &["tenant", "create", "kc1"])?;
    let (status, join, _) = cluster.storctl(&["tenant", "join-token", "kc1"])?;
    ensure!(status == 0);
    let (status, api, _) = cluster.storctl(&["tenant", "token", "kc1"])?;
    ensure!(status == 0);
    secrets.add_token("the tenant's nodes", &join)?;
    secrets.add_token("the tenant's token", &api)?;
    secrets.add_token("token ci", &fs::read_to_string(token)?)?;
    secrets.add_rights(Volume::of(cluster, "db1").shown()?.id.parse()?);
    for entry in fs::read_dir(cluster.dir().join("run"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == "token") {
            secrets.add_token(&path.display().to_string(), &fs::read_to_string(&path)?)?;
        }
    }
    for name in CONTROLLERS {
        secrets.add_key(&cluster.dir().join(name).join("authority.pem"))?;
        let signing = fs::read(cluster.dir().join(name).join("signing-key.p8"))?;
        // PKCS #8 of Ed25519: the key is the 32 bytes behind a head of 16.
        secrets.add("a signing key", signing.get(16..48).context("no signing key")?);
    }
    for name in CONTROLLERS.into_iter().chain(STORAGE).chain([CLIENT]) {
        secrets.add_key(&cluster.dir().join(name).join("identity.pem"))?;
    }
    // One that is refused is an error, which may not repeat it.
    let wrong = api.trim().replacen("storapi1-", "storapi1-00", 1);
    let file = cluster.scratch().join("wrong.token");
    fs::write(&file, &wrong)?;
    let url = format!("https://127.0.0.1:{}", cluster.port("c1")?);
    let (_, said, complaint) = cluster.storctl(&[
        "node",
        "list",
        "--url",
        &url,
        "--token-file",
        &file.display().to_string(),
    ])?;
    secrets.not_in("an error", format!("{said}{complaint}").as_bytes())?;

    secrets.not_in("the backup", &fs::read(backup::nights(cluster)?)?)?;
    for noun in [
        "audit",
        "event",
        "token",
        "tenant",
        "node",
        "volume",
        "controller",
    ] {
        let (_, said, complaint) = cluster.storctl(&["-o", "json", noun, "list"])?;
        secrets.not_in(noun, format!("{said}{complaint}").as_bytes())?;
    }
    for line in processes.end()? {
        secrets.not_in(&String::from_utf8_lossy(&line), &line)?;
    }
    let is_log = |path: &Path| path.extension().is_some_and(|end| end == "log");
    let logs: Vec<PathBuf> = [cluster.dir(), cluster.scratch().join("quickstart.log")].into();
    let bytes = secrets.not_below(&logs[0], &is_log)?;
    secrets.not_in("what quickstart said", &fs::read(&logs[1])?)?;
    println!("{} MiB of logs hold no secret", bytes >> 20);
    Ok(())
}
