//! Encrypted claims: the passphrase comes from a Secret, and no node has a key file.

use std::collections::HashMap;
use std::fs::{self, File};

use anyhow::{Context as _, ensure};
use stor_proto::csi;
use stor_proto::csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use stor_tests::kubernetes::{Access, Claim, Kubernetes, Pod};
use stor_tests::secrets::Secrets;
use tonic::{Code, Status};

use super::{tenant, with_mounts};

const PASSPHRASE: &str = "the passphrase in the Secret";
const PLAINTEXT: &str = "plaintext that the pod writes";

fn secret(entry: &str, value: &str) -> HashMap<String, String> {
    HashMap::from([(entry.to_owned(), value.to_owned())])
}

pub(super) fn request(name: &str, encrypted: bool, source: Option<Source>) -> csi::CreateVolumeRequest {
    let mut request = Kubernetes::request(name, 16 << 20, Access::files("ext4"));
    request.volume_content_source = source.map(|source| csi::VolumeContentSource { r#type: Some(source) });
    if encrypted {
        request
            .parameters
            .insert("encrypted".to_owned(), "true".to_owned());
        request.secrets = secret("key", PASSPHRASE);
    }
    request
}

fn expect_error<T>(result: Result<T, Status>, code: Code, text: &str) -> anyhow::Result<()> {
    let status = result
        .err()
        .with_context(|| format!("expected an error with {text:?}"))?;
    ensure!(
        status.code() == code && status.message().contains(text),
        "{status:?}"
    );
    Ok(())
}

fn stage(pod: &Pod<'_>, secrets: HashMap<String, String>) -> anyhow::Result<Result<(), Status>> {
    let kubernetes = pod.claim().kubernetes();
    let request = csi::NodeStageVolumeRequest {
        secrets,
        ..pod.stage_request()
    };
    let mut kubelet = kubernetes.kubelet(pod.node())?;
    Ok(kubernetes
        .cluster()
        .run(kubelet.node_stage_volume(request))
        .map(drop))
}

pub(super) fn start_pod<'a>(claim: &'a Claim<'a>) -> anyhow::Result<Pod<'a>> {
    claim.attach(0, false)?;
    let pod = claim.pending_pod(0, "app")?;
    expect_error(
        stage(&pod, HashMap::new())?,
        Code::InvalidArgument,
        "node-stage-secret-name",
    )?;
    expect_error(
        stage(&pod, secret("key", "other"))?,
        Code::PermissionDenied,
        "the key is wrong",
    )?;
    stage(&pod, secret("CRYPTO_KEY_VALUE", &format!("{PASSPHRASE}\n")))??;
    pod.publish()?;
    Ok(pod)
}

#[test]
fn secret_of_the_storage_class_unlocks_a_claim() -> anyhow::Result<()> {
    with_mounts("secret_of_the_storage_class_unlocks_a_claim", |cluster| {
        let kubernetes = Kubernetes::start(cluster, &tenant("kc1"), 1)?;
        let provision = |request| kubernetes.claim_from_request(request, Access::files("ext4"));
        let create =
            |request: csi::CreateVolumeRequest| cluster.run(kubernetes.controller().create_volume(request));
        let claim = provision(request("vault", true, None))?;
        provision(request("vault", true, None))?;
        for (secrets, code, text) in [
            (HashMap::new(), Code::InvalidArgument, "provisioner-secret-name"),
            (secret("key", "other"), Code::AlreadyExists, "does not open"),
        ] {
            let request = csi::CreateVolumeRequest {
                secrets,
                ..request("vault", true, None)
            };
            expect_error(create(request), code, text)?;
        }

        let pod = start_pod(&claim)?;
        fs::write(pod.path.join("file"), PLAINTEXT)?;
        kubernetes.restart_satellite(0)?;
        kubernetes.kill_engines(0)?;
        File::open(pod.path.join("file"))?.sync_all()?;
        pod.stop()?;

        let plain = provision(request("plain", false, None))?;
        let of_volume = |claim: &Claim<'_>| {
            Some(Source::Volume(VolumeSource {
                volume_id: claim.id().to_owned(),
            }))
        };
        let of_snapshot = Some(Source::Snapshot(SnapshotSource {
            snapshot_id: plain.snapshot("plain-1")?.snapshot_id,
        }));
        for (encrypted, source) in [
            (true, of_volume(&plain)),
            (true, of_snapshot),
            (false, of_volume(&claim)),
        ] {
            expect_error(
                create(request("copy", encrypted, source)),
                Code::InvalidArgument,
                "is encrypted, but",
            )?;
        }
        let copy = provision(request("copy", true, of_volume(&claim)))?;
        let pod = start_pod(&copy)?;
        ensure!(fs::read_to_string(pod.path.join("file"))? == PLAINTEXT);
        pod.stop()?;

        let mut secrets = Secrets::default();
        secrets.add("the passphrase", PASSPHRASE.as_bytes());
        secrets.add("the plaintext", PLAINTEXT.as_bytes());
        let replica = stor_tests::volume::Volume::of(cluster, claim.id());
        secrets.check_not_in(
            "a replica",
            &fs::read(replica.files(&replica.get()?.replicas[0].node)?.0)?,
        )?;
        for dir in [
            kubernetes.dir().join("log"),
            cluster.dir().join("log"),
            cluster.dir().join("c1"),
        ] {
            secrets.check_not_below(&dir, &|_| true)?;
        }
        Ok(())
    })
}
