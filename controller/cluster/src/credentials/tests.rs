use super::*;

fn made() -> (tempfile::TempDir, Subject) {
    let dir = tempfile::tempdir().unwrap();
    let subject = Subject {
        name: "c1".into(),
        hosts: vec!["127.0.0.1".into(), "::1".into(), "localhost".into()],
    };
    make(dir.path()).unwrap();
    (dir, subject)
}

/// A directory that was copied has files of today.
#[test]
fn a_certificate_is_as_old_as_it_says_and_not_as_its_file() {
    let (dir, subject) = made();
    let papers = open(dir.path(), &subject).unwrap();
    let (authority, known) = (papers.authority(), papers.trust.credentials());
    let then = std::time::SystemTime::now() - Duration::from_hours(24 * 200);
    let who = Identity::controller("c1");
    let old = authority.issue_at(then, &who, &known.public_key().unwrap(), &[]);
    let old = stor_pki::certificate_pem(&old.unwrap());
    let path = dir.path().join(IDENTITY);
    let text = std::fs::read_to_string(&path).unwrap();
    let shown = stor_pki::certificate_pem(known.certificate());
    std::fs::write(&path, text.replacen(&shown, &old, 1)).unwrap();

    let papers = open(dir.path(), &subject).unwrap();
    let shown = stor_pki::certificate_pem(papers.trust.credentials().certificate());
    assert_ne!(shown, old, "it would expire before it is renewed");
}

/// It began when its clock was behind, and the clock is right now.
#[test]
fn who_is_cut_off_with_an_expired_certificate_makes_another() {
    let (dir, subject) = made();
    let papers = open(dir.path(), &subject).unwrap();
    let known = papers.trust.credentials();
    papers.renew().unwrap();
    assert_eq!(papers.trust.credentials().certificate(), known.certificate());

    let then = std::time::SystemTime::now() - Duration::from_hours(24 * 400);
    let (who, key) = (Identity::controller("c1"), known.public_key().unwrap());
    let old = papers.authority().issue_at(then, &who, &key, &[]).unwrap();
    let path = dir.path().join(IDENTITY);
    let text = std::fs::read_to_string(&path).unwrap();
    let [shown, old] = [known.certificate(), &old].map(|one| stor_pki::certificate_pem(one));
    std::fs::write(&path, text.replacen(&shown, &old, 1)).unwrap();
    let expired = Credentials::load(&path).unwrap().unwrap();
    papers.trust.replace(expired).unwrap();
    papers.renew().unwrap();
    for now in [
        papers.trust.credentials(),
        Credentials::load(&path).unwrap().unwrap(),
    ] {
        assert!(!now.is_due());
    }
}

#[test]
fn one_that_was_killed_between_its_new_certificate_and_the_key_goes_on_with_both() {
    let (dir, subject) = made();
    let papers = open(dir.path(), &subject).unwrap();
    let (old, new) = (papers.authority(), Authority::generate().unwrap());
    let believed = Believed {
        authorities: vec![new.certificate().clone(), old.certificate().clone()],
        bridge: Some(new.bridge(&old).unwrap()),
        ..Believed::default()
    };
    papers.keep_successor(&new).unwrap();
    papers.follow(believed.clone(), None).unwrap();
    // Back to before the last step.
    std::fs::write(dir.path().join(AUTHORITY), old.to_pem()).unwrap();
    std::fs::write(dir.path().join(NEXT), new.to_pem()).unwrap();

    let issuing = open(dir.path(), &subject).unwrap().issuing();
    assert_eq!(
        (issuing.authority.pin(), &*issuing.believed),
        (new.pin(), &believed)
    );
    assert!(!dir.path().join(NEXT).exists());
}

#[test]
fn a_new_address_gets_a_new_certificate_and_nothing_else_does() {
    let (dir, mut subject) = made();
    subject.hosts.extend(["c1.stor".to_owned(), "no name".to_owned()]);
    let shown = |subject: &Subject| open(dir.path(), subject).unwrap().trust.credentials();
    let first = shown(&subject);
    assert_eq!(shown(&subject).certificate(), first.certificate());
    for host in ["10.1.0.11", "c1.example"] {
        assert!(!shown(&subject).covers(host));
        subject.hosts.push(host.to_owned());
        assert!(shown(&subject).covers(host));
    }
}
