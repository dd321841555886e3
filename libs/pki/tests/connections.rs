//! Tests of mutual TLS authentication: which peers can connect to each other.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::io::{Error, ErrorKind};

use stor_pki::{
    Caller, CertificateAuthority, Connector, Credentials, DataStream, Identity, Incoming, PrivateKey,
    RevokedKeys, Role, TlsConnection, Trust, TrustBundle, Wire,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_stream::StreamExt as _;
use tonic::codegen::Service as _;
use tonic::transport::server::Connected as _;

fn trust(ca: &CertificateAuthority, identity: &Identity) -> Trust {
    Trust::new(Credentials::issue(ca, identity, &[]).unwrap()).unwrap()
}

async fn listen(trust: &Trust) -> (String, Incoming) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("https://{}", listener.local_addr().unwrap());
    (address, Incoming::new(listener, trust.clone()))
}

/// Connects to `address` and reads the server's greeting. Fails if the connection cannot be established.
async fn read_greeting(connector: &Connector, address: &str) -> Result<Vec<u8>, Error> {
    let mut stream = connector
        .clone()
        .call(address.parse().unwrap())
        .await?
        .into_inner();
    let mut greeting = vec![0; 5];
    stream.read_exact(&mut greeting).await?;
    Ok(greeting)
}

/// `reason` is the name of an error of rustls.
async fn assert_refused(connector: &Connector, address: &str, reason: &str) {
    let error = format!("{:?}", read_greeting(connector, address).await.unwrap_err());
    assert!(error.contains(reason), "expected {reason}: {error}");
}

async fn greet(incoming: &mut Incoming) -> Caller {
    let mut stream: TlsConnection = incoming.next().await.unwrap().unwrap();
    stream.write_all(b"hello").await.unwrap();
    stream.flush().await.unwrap();
    stream.connect_info()
}

#[tokio::test]
async fn client_and_server_authenticate_each_other() {
    let ca = CertificateAuthority::generate().unwrap();
    let (c1, s1) = (Identity::controller("c1"), Identity::node("s1"));
    let (server, client) = (trust(&ca, &c1), trust(&ca, &s1));
    let (address, mut incoming) = listen(&server).await;
    for connector in [
        Connector::to(&client, &c1).unwrap(),
        Connector::to_any(&client, Role::Controller),
    ] {
        let (greeting, caller) = tokio::join!(read_greeting(&connector, &address), greet(&mut incoming));
        assert_eq!(greeting.unwrap(), b"hello");
        assert_eq!(caller.identity(), Some(&s1));
        let key = client.credentials().public_key().unwrap().id();
        assert_eq!(caller.key(), Some(&key));
    }
}

#[tokio::test]
async fn wrong_identity_or_foreign_ca_is_rejected() {
    let (ca, foreign) = (
        CertificateAuthority::generate().unwrap(),
        CertificateAuthority::generate().unwrap(),
    );
    let (c1, c2, s1) = (
        Identity::controller("c1"),
        Identity::controller("c2"),
        Identity::node("s1"),
    );
    let client = trust(&ca, &s1);
    let (address, _incoming) = listen(&trust(&ca, &c1)).await;
    for connector in [
        Connector::to(&client, &c2).unwrap(),
        Connector::to_any(&client, Role::Node),
    ] {
        assert_eq!(
            read_greeting(&connector, &address).await.unwrap_err().kind(),
            ErrorKind::InvalidData
        );
    }
    // A certificate with the same name from another CA is rejected, both for a server and for a client.
    let foreign_trust = trust(&foreign, &c1);
    let (other_address, _incoming) = listen(&foreign_trust).await;
    assert_refused(
        &Connector::to(&client, &c1).unwrap(),
        &other_address,
        "BadSignature",
    )
    .await;
    assert_refused(
        &Connector::to(&foreign_trust, &c1).unwrap(),
        &address,
        "BadSignature",
    )
    .await;
}

#[tokio::test]
async fn pinned_ca_verifies_controller_without_client_certificate() {
    let (ca, foreign) = (
        CertificateAuthority::generate().unwrap(),
        CertificateAuthority::generate().unwrap(),
    );
    let (address, mut incoming) = listen(&trust(&ca, &Identity::controller("c1"))).await;
    let connector = Connector::pinned(ca.pin()).unwrap();
    let (greeting, caller) = tokio::join!(read_greeting(&connector, &address), greet(&mut incoming));
    assert_eq!(
        (greeting.unwrap().as_slice(), caller.identity()),
        (&b"hello"[..], None)
    );
    let other = Connector::pinned(foreign.pin()).unwrap();
    assert_refused(&other, &address, "UnknownIssuer").await;
    // A node is not accepted as a controller, although the same CA signed its certificate.
    let (address, _incoming) = listen(&trust(&ca, &Identity::node("s1"))).await;
    assert_refused(&connector, &address, "NotValidForName").await;
}

#[tokio::test]
async fn replaced_credentials_apply_to_new_connections() {
    let (old, new) = (
        CertificateAuthority::generate().unwrap(),
        CertificateAuthority::generate().unwrap(),
    );
    let (c1, s1) = (Identity::controller("c1"), Identity::node("s1"));
    let (server, client) = (trust(&old, &c1), trust(&old, &s1));
    let (address, mut incoming) = listen(&server).await;
    let connector = Connector::to(&client, &c1).unwrap();
    let (greeting, _) = tokio::join!(read_greeting(&connector, &address), greet(&mut incoming));
    greeting.unwrap();
    server
        .replace(Credentials::issue(&new, &c1, &[]).unwrap())
        .unwrap();
    assert_refused(&connector, &address, "BadSignature").await;
    client
        .replace(Credentials::issue(&new, &s1, &[]).unwrap())
        .unwrap();
    let (greeting, _) = tokio::join!(read_greeting(&connector, &address), greet(&mut incoming));
    greeting.unwrap();
}

#[test]
fn ca_and_credentials_survive_store_and_load() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("identity.pem");
    let ca = CertificateAuthority::generate().unwrap();
    let reloaded = CertificateAuthority::from_pem(ca.to_pem()).unwrap();
    assert_eq!(reloaded.pin(), ca.pin());
    let issued = Credentials::issue(
        &reloaded,
        &Identity::node("s1"),
        &["10.0.0.1".into(), "s1.example".into()],
    )
    .unwrap();
    assert!(Credentials::load(&path).unwrap().is_none());
    issued.store(&path).unwrap();
    let read = Credentials::load(&path).unwrap().unwrap();
    assert_eq!(read.certificate(), issued.certificate());
    assert_eq!(read.roots(), [ca.certificate().clone()]);
    Trust::new(read).unwrap();
    std::fs::write(&path, "nonsense").unwrap();
    std::assert_matches!(
        Credentials::load(&path),
        Err(stor_pki::CredentialsError::Invalid(_))
    );
}

#[tokio::test]
async fn requested_alternative_names_cannot_impersonate_a_controller() {
    let ca = CertificateAuthority::generate().unwrap();
    let names = [
        "controller.stor",
        "c1.controller.stor.",
        "C1.Controller.STOR",
        "127.0.0.1",
    ];
    let names = names.map(str::to_owned);
    for identity in [Identity::node("s1"), Identity::controller("c2")] {
        let server = Trust::new(Credentials::issue(&ca, &identity, &names).unwrap()).unwrap();
        let (address, _incoming) = listen(&server).await;
        let client = trust(&ca, &Identity::node("k1"));
        let other = Connector::to(&client, &Identity::controller("c1")).unwrap();
        assert_refused(&other, &address, "NotValidForName").await;
    }
    let node = Trust::new(Credentials::issue(&ca, &Identity::node("s1"), &names).unwrap()).unwrap();
    let (address, _incoming) = listen(&node).await;
    let client = trust(&ca, &Identity::node("k1"));
    assert_refused(
        &Connector::to_any(&client, Role::Controller),
        &address,
        "NotValidForName",
    )
    .await;
}

/// Issues credentials from the new CA that also trust the old CA, as during a CA rotation.
fn rotated_credentials(
    old: &CertificateAuthority,
    new: &CertificateAuthority,
    identity: &Identity,
) -> Credentials {
    let trust_bundle = TrustBundle {
        ca_certificates: vec![new.certificate().clone(), old.certificate().clone()],
        cross_signed: Some(new.cross_sign(old).unwrap()),
        revoked: RevokedKeys::default(),
    };
    let issued = Credentials::issue(new, identity, &[]).unwrap();
    issued.with_trust_bundle(&trust_bundle).unwrap()
}

/// Returns whether node `from` can establish a data connection to node `to`.
fn data_connects(from: &Trust, to: &Trust, name: &str) -> bool {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let stream = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (mut accepted, _) = listener.accept().unwrap();
    let config = to.data_server(false);
    let server = std::thread::spawn(move || {
        let mut tls = rustls::ServerConnection::new(config).unwrap();
        while tls.is_handshaking() {
            if tls.complete_io(&mut accepted).is_err() {
                return false;
            }
        }
        Wire::from_alpn(tls.alpn_protocol()).is_some()
    });
    let client = DataStream::new(from, name, false, stream).is_ok();
    server.join().unwrap() && client
}

#[tokio::test]
async fn cross_signed_ca_is_trusted_until_rotation_finishes() {
    let (old, new) = (
        CertificateAuthority::generate().unwrap(),
        CertificateAuthority::generate().unwrap(),
    );
    let (c1, s1, s2) = (
        Identity::controller("c1"),
        Identity::node("s1"),
        Identity::node("s2"),
    );
    let server = Trust::new(rotated_credentials(&old, &new, &c1)).unwrap();
    let (address, mut incoming) = listen(&server).await;
    let not_rotated = trust(&old, &s1);
    let rotated = Trust::new(rotated_credentials(&old, &new, &s2)).unwrap();
    let pinned = |ca: &CertificateAuthority| Connector::pinned(ca.pin()).unwrap();
    for connector in [
        Connector::to(&not_rotated, &c1).unwrap(),
        Connector::to(&rotated, &c1).unwrap(),
        pinned(&old),
        pinned(&new),
    ] {
        let (greeting, _) = tokio::join!(read_greeting(&connector, &address), greet(&mut incoming));
        greeting.unwrap();
    }
    assert!(data_connects(&not_rotated, &rotated, "s2") && data_connects(&rotated, &not_rotated, "s1"));

    // After the rotation, the old CA key gives no access: not as a client, not as a server, and not on data
    // connections.
    let new_ca_only = |identity: &Identity| trust(&new, identity);
    server
        .replace(Credentials::issue(&new, &c1, &[]).unwrap())
        .unwrap();
    // Credentials forged with the old CA key. An attacker chooses the trust bundle, so they trust the new CA.
    let forged = |identity: &Identity| {
        let key = PrivateKey::generate().unwrap();
        let certificate = old.issue(identity, &key.public().unwrap(), &[]).unwrap();
        Trust::new(Credentials::new(&key, certificate, vec![new.certificate().clone()]).unwrap()).unwrap()
    };
    let to_c1 = |trust: &Trust| Connector::to(trust, &c1).unwrap();
    assert_refused(&to_c1(&forged(&c1)), &address, "DecryptError").await;
    assert_refused(&pinned(&old), &address, "UnknownIssuer").await;
    let (other_address, _incoming) = listen(&forged(&c1)).await;
    assert_refused(&to_c1(&new_ca_only(&s1)), &other_address, "BadSignature").await;
    assert!(!data_connects(&forged(&s1), &new_ca_only(&s2), "s2"));
    assert!(!data_connects(&new_ca_only(&s2), &forged(&s1), "s1"));
}

#[tokio::test]
async fn revoked_key_is_rejected_as_client_and_as_server() {
    let ca = CertificateAuthority::generate().unwrap();
    let (c1, s1, s2) = (
        Identity::controller("c1"),
        Identity::node("s1"),
        Identity::node("s2"),
    );
    let (server, revoked_node) = (trust(&ca, &c1), trust(&ca, &s1));
    let (address, mut incoming) = listen(&server).await;
    let connector = Connector::to(&revoked_node, &c1).unwrap();
    let (greeting, _) = tokio::join!(read_greeting(&connector, &address), greet(&mut incoming));
    greeting.unwrap();
    let other = trust(&ca, &s2);
    assert!(data_connects(&revoked_node, &other, "s2") && data_connects(&other, &revoked_node, "s1"));

    let key = revoked_node.credentials().public_key().unwrap().id();
    for trust in [&server, &other] {
        let credentials = trust.credentials();
        let trust_bundle = TrustBundle {
            revoked: [key.clone()].into_iter().collect(),
            ..credentials.trust_bundle().clone()
        };
        trust
            .replace(credentials.with_trust_bundle(&trust_bundle).unwrap())
            .unwrap();
    }
    assert_refused(&connector, &address, "CertificateRevoked").await;
    assert!(!data_connects(&revoked_node, &other, "s2") && !data_connects(&other, &revoked_node, "s1"));
    // The trust bundle and the revoked keys are stored in the credentials file, which engines read.
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("identity.pem");
    other.credentials().store(&path).unwrap();
    let read = Credentials::load(&path).unwrap().unwrap();
    assert_eq!(read.trust_bundle(), other.credentials().trust_bundle());
    assert!(read.trust_bundle().revoked.contains(&key));
}
