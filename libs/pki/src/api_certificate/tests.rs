use std::fs;

use rustls::ClientConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use super::*;
use crate::tls::{ServerTrust, unauthenticated_client};
use crate::{CertificateAuthority, Credentials, Identity, Trust, api_client, fingerprint};

/// Writes a new self-signed certificate and its key.
fn write(dir: &Path, hosts: &[&str]) -> (CertificateFiles, CertificateDer<'static>) {
    let hosts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
    let made = rcgen::generate_simple_self_signed(hosts).unwrap();
    let files = CertificateFiles {
        chain: dir.join("chain"),
        key: dir.join("key"),
    };
    fs::write(&files.chain, made.cert.pem()).unwrap();
    fs::write(&files.key, made.signing_key.serialize_pem()).unwrap();
    (files, made.cert.der().clone())
}

#[tokio::test]
async fn each_client_gets_the_certificate_that_it_trusts() {
    let dir = tempfile::tempdir().unwrap();
    let (files, own) = write(dir.path(), &["*.stor.test", "127.0.0.2"]);
    let certificate = ApiCertificate::load(&files).unwrap();
    let ca = CertificateAuthority::generate().unwrap();
    let trust = Trust::new(Credentials::issue(&ca, &Identity::controller("c1"), &[]).unwrap()).unwrap();
    let gets_own = async |client: &ClientConfig, host: &'static str| {
        let address = host.parse().unwrap_or(IpAddr::from([127, 0, 0, 1]));
        let listener = TcpListener::bind((address, 0)).await.unwrap();
        let outgoing = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (incoming, _) = listener.accept().await.unwrap();
        let (connected, _accepted) = tokio::join!(
            TlsConnector::from(Arc::new(client.clone())).connect(host.try_into().unwrap(), outgoing),
            Box::pin(trust.accept_client(incoming, Some(&certificate))),
        );
        connected.unwrap().get_ref().1.peer_certificates().unwrap()[0] == own
    };
    let pin = Some(fingerprint(ca.certificate()));
    for (roots, expected) in [
        (vec![], false),
        (vec![ca.certificate().clone()], false),
        (vec![own.clone(), ca.certificate().clone()], false),
        (vec![own.clone()], true),
    ] {
        for host in ["c1.stor.test", "127.0.0.2"] {
            assert_eq!(
                gets_own(&api_client(&roots, pin).unwrap(), host).await,
                expected,
                "{host}"
            );
        }
    }
    let mut browser = unauthenticated_client(ServerTrust::AcceptAll).unwrap();
    browser.alpn_protocols.push(b"http/1.1".to_vec());
    for (host, expected) in [
        ("C1.stor.test", true),
        ("127.0.0.2", true),
        ("c1", false),
        ("127.0.0.1", false),
    ] {
        assert_eq!(gets_own(&browser, host).await, expected, "{host}");
    }
}

#[test]
fn unusable_files_keep_the_previous_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let (files, first) = write(dir.path(), &["c1"]);
    let certificate = ApiCertificate::load(&files).unwrap();
    assert!(!certificate.reload().unwrap());
    let is_refused = |reason: &str| {
        let error = certificate.reload().unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
        assert_eq!(certificate.current().leaf, first);
    };
    write(dir.path(), &[]);
    is_refused("no subjectAltName");
    let [_, other_key] = files.read().unwrap();
    let (_, second) = write(dir.path(), &["127.0.0.1"]);
    let [chain, key] = files.read().unwrap();
    fs::write(&files.key, other_key).unwrap();
    is_refused("does not match");
    fs::remove_file(&files.key).unwrap();
    is_refused("cannot read");
    for length in [0, 10, 100] {
        fs::write(&files.key, &key[..length]).unwrap();
        is_refused("no usable private key");
    }
    fs::write(&files.key, key).unwrap();
    for length in [0, 100, chain.len() + 100] {
        fs::write(&files.chain, &chain.repeat(2)[..length]).unwrap();
        is_refused("no complete X.509");
    }
    fs::write(&files.chain, format!("\u{feff}{}", chain.replace('\n', "\r\n  "))).unwrap();
    assert!(certificate.reload().unwrap());
    assert_eq!(certificate.current().leaf, second);
}
