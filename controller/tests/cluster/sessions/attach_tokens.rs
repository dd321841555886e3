//! Tests of the attach tokens and signing keys that satellites receive.

use stor_api::calls;
use stor_attach_token::{Keyring, OpenRequest, PublicKey, Seconds, TrustedKey};
use stor_proto::satellite::{Restart, change_view, reply};
use stor_replication::ids::{Epoch, VolumeId};

use super::detach;
use crate::controllers::{cluster, diskless, storage, until};
use crate::satellite::Satellite;
use crate::volumes::{on, spec};

/// Builds the keyring from the signing keys in a satellite's desired state.
fn keyring(satellite: &Satellite) -> Keyring {
    let trusted = |key: stor_proto::satellite::SigningKey| TrustedKey {
        key: PublicKey(key.public.try_into().unwrap()),
        retired: key.retired,
    };
    Keyring::new(satellite.desired().keys.into_iter().map(trusted).collect())
}

/// Verifies an attach token for a volume and an epoch that was never opened before. Returns its claims if it
/// is valid.
fn verified_claims(keys: &Keyring, token: &[u8], id: &str, epoch: u64) -> Option<stor_attach_token::Claims> {
    let request = OpenRequest {
        node: "k1",
        volume: VolumeId(id.parse().unwrap()),
        epoch: Epoch(epoch),
        fenced: Epoch(0),
    };
    let granted = keys.verify(token, request, Seconds::now());
    granted.ok().map(|granted| granted.claims)
}

fn desired_token(satellite: &Satellite) -> Vec<u8> {
    let engine = satellite.desired().engines.into_iter().next();
    engine
        .and_then(|engine| engine.volume)
        .map_or_default(|volume| volume.attach_token)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attach_tokens_stay_verifiable_across_leader_changes() {
    let (_root, mut controllers) = cluster(3).await;
    let urls: Vec<String> = controllers
        .iter()
        .map(crate::controllers::Controller::local)
        .collect();
    let client = crate::controllers::client(&urls);
    let satellites = storage(&controllers, 2).await;
    let k1 = diskless(&controllers, "k1").await;
    client.send(calls::create_volume(&spec("db1"))).await.unwrap();
    client.send(calls::attach("db1", &on("k1"))).await.unwrap();
    let id = client.volume("db1").await.unwrap().id;
    until(
        "both satellites have the signing key of every controller",
        async || {
            [&satellites[0], &k1]
                .iter()
                .all(|node| keyring(node).keys().len() == 3)
        },
    )
    .await;
    let before = keyring(&satellites[0]);
    assert!(before.keys().iter().all(|key| !key.retired));
    assert_eq!(keyring(&k1), before);

    until("the primary has an attach token", async || {
        !desired_token(&k1).is_empty()
    })
    .await;
    let first = desired_token(&k1);
    let claims = verified_claims(&before, &first, &id, 1).unwrap();
    assert_eq!((claims.node.as_str(), claims.read_only), ("k1", false));
    let lifetime = claims.expires.0 - claims.issued.0;
    assert_eq!(
        lifetime,
        stor_cluster::security::attach_tokens::TOKEN_LIFETIME.as_secs()
    );
    assert_eq!(verified_claims(&before, &first, &id, 2), None);

    // The response that grants a new epoch includes its attach token. No other node receives one.
    let restart = change_view::Change::Restart(Restart { expect_epoch: 1 });
    let response = k1.change(&id, restart).await;
    let reply::Kind::Volume(row) = response.kind.unwrap() else {
        panic!("the restart was rejected")
    };
    assert!(verified_claims(&before, &row.attach_token, &id, 2).is_some());
    // The row in the rejection of another node's request contains no token.
    let reply::Kind::Rejected(rejection) = satellites[0].request(detach(&id)).await.kind.unwrap() else {
        panic!("another node detached the volume")
    };
    let row = rejection.volume.unwrap();
    assert!(
        row.attach_token.is_empty(),
        "a node that does not own the volume received an attach token"
    );

    // A new leader signs with its own key, which the satellites received before it became leader.
    until("the primary has a token for epoch 2", async || {
        verified_claims(&before, &desired_token(&k1), &id, 2).is_some()
    })
    .await;
    let first_leader_token = desired_token(&k1);
    controllers.remove(0).running.stop().await;
    until("the primary has a token from the new leader", async || {
        let token = desired_token(&k1);
        token[8..16] != first_leader_token[8..16] && verified_claims(&before, &token, &id, 2).is_some()
    })
    .await;

    // Removing a controller retires its key. Tokens that it signed stay valid only for epochs that were
    // already opened.
    let removed = client.controllers().await.unwrap();
    let removed = removed.iter().find(|controller| controller.name == "c1").unwrap();
    client
        .send(calls::remove_controller(&removed.name))
        .await
        .unwrap();
    until("the removed controller's key is retired", async || {
        keyring(&satellites[0]).keys()[0].retired
    })
    .await;
    assert_eq!(
        verified_claims(&keyring(&satellites[0]), &first_leader_token, &id, 2),
        None
    );
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signing_key_and_attach_tokens_do_not_leak_into_files() {
    let (root, controllers) = cluster(1).await;
    let client = controllers[0].client();
    let _satellites = storage(&controllers, 2).await;
    let k1 = diskless(&controllers, "k1").await;
    client.send(calls::create_volume(&spec("db1"))).await.unwrap();
    client.send(calls::attach("db1", &on("k1"))).await.unwrap();
    until("the primary has an attach token", async || {
        !desired_token(&k1).is_empty()
    })
    .await;
    let token = desired_token(&k1);
    // The searched parts are long enough not to occur by chance in random bytes.
    assert!(token.len() >= 57 + 64, "{} bytes", token.len());
    let secret = std::fs::read(controllers[0].dir.join("signing-key.p8")).unwrap();
    // The private key as PKCS#8 stores it, and as a database or JSON would encode it.
    let seed = &secret[16..48];
    let hex = PublicKey(seed.try_into().unwrap()).to_string();
    for controller in controllers {
        controller.running.stop().await;
    }
    let json = serde_json::to_string(&seed).unwrap();
    let has = |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
    let mut checked = 0;
    for entry in std::fs::read_dir(root.path().join("c1")).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() || path.ends_with("signing-key.p8") {
            continue;
        }
        let bytes = match std::fs::read(&path) {
            // SQLite deletes its write-ahead log when the last connection closes, which may happen right now.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            read => read.unwrap(),
        };
        for part in [seed, hex.as_bytes(), json.as_bytes(), &token[57..]] {
            assert!(!has(&bytes, part), "{} contains a secret", path.display());
        }
        checked += 1;
    }
    assert!(checked >= 3, "{checked} files");
}
