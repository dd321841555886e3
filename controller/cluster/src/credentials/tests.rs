use super::*;

fn fixture() -> (tempfile::TempDir, Subject) {
    let dir = tempfile::tempdir().unwrap();
    let subject = Subject {
        name: "c1".into(),
        hosts: vec!["127.0.0.1".into(), "::1".into(), "localhost".into()],
    };
    ensure_ca(dir.path()).unwrap();
    (dir, subject)
}

/// The files of a copied directory have a recent modification time.
#[test]
fn certificate_age_is_read_from_certificate_not_file() {
    let (dir, subject) = fixture();
    let credentials = open(dir.path(), &subject).unwrap();
    let (authority, current) = (credentials.authority(), credentials.trust.credentials());
    let issued_at = std::time::SystemTime::now() - Duration::from_hours(24 * 200);
    let identity = Identity::controller("c1");
    let old = authority.issue_at(issued_at, &identity, &current.public_key().unwrap(), &[]);
    let old = stor_pki::certificate_pem(&old.unwrap());
    let path = dir.path().join(IDENTITY_FILE);
    let text = std::fs::read_to_string(&path).unwrap();
    let presented = stor_pki::certificate_pem(current.certificate());
    std::fs::write(&path, text.replacen(&presented, &old, 1)).unwrap();

    let credentials = open(dir.path(), &subject).unwrap();
    let presented = stor_pki::certificate_pem(credentials.trust.credentials().certificate());
    assert_ne!(
        presented, old,
        "the old certificate would expire before it is renewed"
    );
}

/// The certificate was issued while the controller's clock was behind. The clock is correct now.
#[test]
fn isolated_controller_renews_its_expired_certificate() {
    let (dir, subject) = fixture();
    let credentials = open(dir.path(), &subject).unwrap();
    let current = credentials.trust.credentials();
    credentials.renew().unwrap();
    assert_eq!(
        credentials.trust.credentials().certificate(),
        current.certificate()
    );

    let issued_at = std::time::SystemTime::now() - Duration::from_hours(24 * 400);
    let (identity, key) = (Identity::controller("c1"), current.public_key().unwrap());
    let old = credentials
        .authority()
        .issue_at(issued_at, &identity, &key, &[])
        .unwrap();
    let path = dir.path().join(IDENTITY_FILE);
    let text = std::fs::read_to_string(&path).unwrap();
    let [presented, old] =
        [current.certificate(), &old].map(|certificate| stor_pki::certificate_pem(certificate));
    std::fs::write(&path, text.replacen(&presented, &old, 1)).unwrap();
    let expired = Credentials::load(&path).unwrap().unwrap();
    credentials.trust.replace(expired).unwrap();
    credentials.renew().unwrap();
    for renewed in [
        credentials.trust.credentials(),
        Credentials::load(&path).unwrap().unwrap(),
    ] {
        assert!(!renewed.is_due());
    }
}

#[test]
fn crash_between_certificate_and_ca_key_update_is_recovered() {
    let (dir, subject) = fixture();
    let credentials = open(dir.path(), &subject).unwrap();
    let (old, new) = (credentials.authority(), CertificateAuthority::generate().unwrap());
    let trust_bundle = TrustBundle {
        ca_certificates: vec![new.certificate().clone(), old.certificate().clone()],
        cross_signed: Some(new.cross_sign(&old).unwrap()),
        ..TrustBundle::default()
    };
    credentials.store_next_ca(&new).unwrap();
    credentials
        .apply_trust_bundle(trust_bundle.clone(), None)
        .unwrap();
    // Restore the files to their state before the last step.
    std::fs::write(dir.path().join(CA_FILE), old.to_pem()).unwrap();
    std::fs::write(dir.path().join(NEXT_CA_FILE), new.to_pem()).unwrap();

    let issuing = open(dir.path(), &subject).unwrap().issuing();
    assert_eq!(
        (issuing.authority.pin(), &*issuing.trust_bundle),
        (new.pin(), &trust_bundle)
    );
    assert!(!dir.path().join(NEXT_CA_FILE).exists());
}

#[test]
fn certificate_is_reissued_only_for_a_new_address() {
    let (dir, mut subject) = fixture();
    subject.hosts.extend(["c1.stor".to_owned(), "no name".to_owned()]);
    let presented = |subject: &Subject| open(dir.path(), subject).unwrap().trust.credentials();
    let first = presented(&subject);
    assert_eq!(presented(&subject).certificate(), first.certificate());
    for host in ["10.1.0.11", "c1.example"] {
        assert!(!presented(&subject).covers(host));
        subject.hosts.push(host.to_owned());
        assert!(presented(&subject).covers(host));
    }
}
