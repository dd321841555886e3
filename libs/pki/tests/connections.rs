//! Who gets a connection to whom.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::io::{Error, ErrorKind};

use stor_pki::{
    Authority, Believed, Caller, Connector, Credentials, DataStream, Identity, Incoming, PrivateKey, Revoked,
    Role, Secured, Trust, Wire,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_stream::StreamExt as _;
use tonic::codegen::Service as _;
use tonic::transport::server::Connected as _;

fn trust(authority: &Authority, who: &Identity) -> Trust {
    Trust::new(Credentials::issue(authority, who, &[]).unwrap()).unwrap()
}

async fn listen(trust: &Trust) -> (String, Incoming) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("https://{}", listener.local_addr().unwrap());
    (address, Incoming::new(listener, trust.clone()))
}

/// What the client hears from the server; an error when there is no connection.
async fn hear(connector: &Connector, address: &str) -> Result<Vec<u8>, Error> {
    let mut stream = connector
        .clone()
        .call(address.parse().unwrap())
        .await?
        .into_inner();
    let mut heard = vec![0; 5];
    stream.read_exact(&mut heard).await?;
    Ok(heard)
}

async fn greet(incoming: &mut Incoming) -> Caller {
    let mut stream: Secured = incoming.next().await.unwrap().unwrap();
    stream.write_all(b"hello").await.unwrap();
    stream.flush().await.unwrap();
    stream.connect_info()
}

#[tokio::test]
async fn both_sides_know_who_the_other_is() {
    let authority = Authority::generate().unwrap();
    let (c1, s1) = (Identity::controller("c1"), Identity::node("s1"));
    let (server, client) = (trust(&authority, &c1), trust(&authority, &s1));
    let (address, mut incoming) = listen(&server).await;
    for connector in [
        Connector::to(&client, &c1).unwrap(),
        Connector::to_any(&client, Role::Controller),
    ] {
        let (heard, caller) = tokio::join!(hear(&connector, &address), greet(&mut incoming));
        assert_eq!(heard.unwrap(), b"hello");
        assert_eq!(caller.identity(), Some(&s1));
        let key = client.credentials().public_key().unwrap().id();
        assert_eq!(caller.key(), Some(&key));
    }
}

#[tokio::test]
async fn nobody_speaks_to_one_that_is_not_meant_or_not_of_the_cluster() {
    let (authority, foreign) = (Authority::generate().unwrap(), Authority::generate().unwrap());
    let (c1, c2, s1) = (
        Identity::controller("c1"),
        Identity::controller("c2"),
        Identity::node("s1"),
    );
    let client = trust(&authority, &s1);
    let (address, _incoming) = listen(&trust(&authority, &c1)).await;
    for connector in [
        Connector::to(&client, &c2).unwrap(),
        Connector::to_any(&client, Role::Node),
    ] {
        assert_eq!(
            hear(&connector, &address).await.unwrap_err().kind(),
            ErrorKind::InvalidData
        );
    }
    // The same names, by another authority: neither as a server nor as a client.
    let stranger = trust(&foreign, &c1);
    let (elsewhere, _incoming) = listen(&stranger).await;
    assert!(
        hear(&Connector::to(&client, &c1).unwrap(), &elsewhere)
            .await
            .is_err()
    );
    assert!(
        hear(&Connector::to(&stranger, &c1).unwrap(), &address)
            .await
            .is_err()
    );
}

#[tokio::test]
async fn a_fingerprint_is_enough_to_find_the_right_cluster_and_shows_nothing() {
    let (authority, foreign) = (Authority::generate().unwrap(), Authority::generate().unwrap());
    let (address, mut incoming) = listen(&trust(&authority, &Identity::controller("c1"))).await;
    let connector = Connector::pinned(authority.pin()).unwrap();
    let (heard, caller) = tokio::join!(hear(&connector, &address), greet(&mut incoming));
    assert_eq!(
        (heard.unwrap().as_slice(), caller.identity()),
        (&b"hello"[..], None)
    );
    let other = Connector::pinned(foreign.pin()).unwrap();
    assert!(hear(&other, &address).await.is_err());
    // A node is no controller, though the same authority vouches for it.
    let (address, _incoming) = listen(&trust(&authority, &Identity::node("s1"))).await;
    assert!(hear(&connector, &address).await.is_err());
}

#[tokio::test]
async fn new_credentials_count_from_the_next_connection_on() {
    let (old, new) = (Authority::generate().unwrap(), Authority::generate().unwrap());
    let (c1, s1) = (Identity::controller("c1"), Identity::node("s1"));
    let (server, client) = (trust(&old, &c1), trust(&old, &s1));
    let (address, mut incoming) = listen(&server).await;
    let connector = Connector::to(&client, &c1).unwrap();
    let (heard, _) = tokio::join!(hear(&connector, &address), greet(&mut incoming));
    heard.unwrap();
    server
        .replace(Credentials::issue(&new, &c1, &[]).unwrap())
        .unwrap();
    assert!(hear(&connector, &address).await.is_err());
    client
        .replace(Credentials::issue(&new, &s1, &[]).unwrap())
        .unwrap();
    let (heard, _) = tokio::join!(hear(&connector, &address), greet(&mut incoming));
    heard.unwrap();
}

#[test]
fn what_is_kept_in_files_is_read_again() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("identity.pem");
    let authority = Authority::generate().unwrap();
    let again = Authority::from_pem(authority.to_pem()).unwrap();
    assert_eq!(again.pin(), authority.pin());
    let made = Credentials::issue(
        &again,
        &Identity::node("s1"),
        &["10.0.0.1".into(), "s1.example".into()],
    )
    .unwrap();
    assert!(Credentials::load(&path).unwrap().is_none());
    made.store(&path).unwrap();
    let read = Credentials::load(&path).unwrap().unwrap();
    assert_eq!(read.certificate(), made.certificate());
    assert_eq!(read.roots(), [authority.certificate().clone()]);
    Trust::new(read).unwrap();
    std::fs::write(&path, "nonsense").unwrap();
    assert!(Credentials::load(&path).is_err());
}

#[tokio::test]
async fn no_member_gets_the_name_of_another_by_asking_for_it() {
    let authority = Authority::generate().unwrap();
    let names = [
        "controller.stor",
        "c1.controller.stor.",
        "C1.Controller.STOR",
        "127.0.0.1",
    ];
    let names = names.map(str::to_owned);
    for who in [Identity::node("s1"), Identity::controller("c2")] {
        let server = Trust::new(Credentials::issue(&authority, &who, &names).unwrap()).unwrap();
        let (address, _incoming) = listen(&server).await;
        let client = trust(&authority, &Identity::node("k1"));
        let other = Connector::to(&client, &Identity::controller("c1")).unwrap();
        assert!(hear(&other, &address).await.is_err(), "{who}");
    }
    let node = Trust::new(Credentials::issue(&authority, &Identity::node("s1"), &names).unwrap()).unwrap();
    let (address, _incoming) = listen(&node).await;
    let client = trust(&authority, &Identity::node("k1"));
    assert!(
        hear(&Connector::to_any(&client, Role::Controller), &address)
            .await
            .is_err()
    );
}

/// Who has a certificate of the new authority, and believes the old one, too.
fn successor(old: &Authority, new: &Authority, who: &Identity) -> Credentials {
    let believed = Believed {
        authorities: vec![new.certificate().clone(), old.certificate().clone()],
        bridge: Some(new.bridge(old).unwrap()),
        revoked: Revoked::default(),
    };
    let made = Credentials::issue(new, who, &[]).unwrap();
    made.believing(&believed).unwrap()
}

/// Whether a data connection comes about: from one node to another.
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
        Wire::agreed(tls.alpn_protocol()).is_some()
    });
    let client = DataStream::new(from, name, false, stream).is_ok();
    server.join().unwrap() && client
}

#[tokio::test]
async fn who_has_not_heard_of_a_new_authority_believes_it_by_the_bridge_until_the_old_one_ends() {
    let (old, new) = (Authority::generate().unwrap(), Authority::generate().unwrap());
    let (c1, s1, s2) = (
        Identity::controller("c1"),
        Identity::node("s1"),
        Identity::node("s2"),
    );
    let server = Trust::new(successor(&old, &new, &c1)).unwrap();
    let (address, mut incoming) = listen(&server).await;
    let behind = trust(&old, &s1);
    let ahead = Trust::new(successor(&old, &new, &s2)).unwrap();
    let pinned = |authority: &Authority| Connector::pinned(authority.pin()).unwrap();
    for connector in [
        Connector::to(&behind, &c1).unwrap(),
        Connector::to(&ahead, &c1).unwrap(),
        pinned(&old),
        pinned(&new),
    ] {
        let (heard, _) = tokio::join!(hear(&connector, &address), greet(&mut incoming));
        heard.unwrap();
    }
    assert!(data_connects(&behind, &ahead, "s2") && data_connects(&ahead, &behind, "s1"));

    // From then on whoever has the old one's key has nothing: neither as a client, nor as a server, nor for data.
    let alone = |who: &Identity| trust(&new, who);
    server
        .replace(Credentials::issue(&new, &c1, &[]).unwrap())
        .unwrap();
    // What he makes with it: he believes whoever he likes.
    let forged = |who: &Identity| {
        let key = PrivateKey::generate().unwrap();
        let certificate = old.issue(who, &key.public().unwrap(), &[]).unwrap();
        Trust::new(Credentials::new(&key, certificate, vec![new.certificate().clone()]).unwrap()).unwrap()
    };
    let to_c1 = |trust: &Trust| Connector::to(trust, &c1).unwrap();
    assert!(hear(&to_c1(&forged(&c1)), &address).await.is_err());
    assert!(hear(&pinned(&old), &address).await.is_err());
    let (elsewhere, _incoming) = listen(&forged(&c1)).await;
    assert!(hear(&to_c1(&alone(&s1)), &elsewhere).await.is_err());
    assert!(!data_connects(&forged(&s1), &alone(&s2), "s2"));
    assert!(!data_connects(&alone(&s2), &forged(&s1), "s1"));
}

#[tokio::test]
async fn a_key_that_is_revoked_opens_nothing_at_either_end() {
    let authority = Authority::generate().unwrap();
    let (c1, s1, s2) = (
        Identity::controller("c1"),
        Identity::node("s1"),
        Identity::node("s2"),
    );
    let (server, gone) = (trust(&authority, &c1), trust(&authority, &s1));
    let (address, mut incoming) = listen(&server).await;
    let connector = Connector::to(&gone, &c1).unwrap();
    let (heard, _) = tokio::join!(hear(&connector, &address), greet(&mut incoming));
    heard.unwrap();
    let other = trust(&authority, &s2);
    assert!(data_connects(&gone, &other, "s2") && data_connects(&other, &gone, "s1"));

    let key = gone.credentials().public_key().unwrap().id();
    for trust in [&server, &other] {
        let known = trust.credentials();
        let believed = Believed {
            revoked: [key.clone()].into_iter().collect(),
            ..known.believed().clone()
        };
        trust.replace(known.believing(&believed).unwrap()).unwrap();
    }
    assert!(hear(&connector, &address).await.is_err());
    assert!(!data_connects(&gone, &other, "s2") && !data_connects(&other, &gone, "s1"));
    // All of it is in the file that engines read.
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("identity.pem");
    other.credentials().store(&path).unwrap();
    let read = Credentials::load(&path).unwrap().unwrap();
    assert_eq!(read.believed(), other.credentials().believed());
    assert!(read.believed().revoked.contains(&key));
}
