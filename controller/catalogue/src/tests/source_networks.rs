//! Tests of the networks of API tokens: parsing, uniqueness and the longest match.

use super::*;
use crate::api_token::{DeleteApiToken, NewApiToken, Role};
use crate::source_network::{Network, NetworkError};

fn add(name: &str, networks: &[&str], expires: Option<&str>) -> Action {
    Action::AddApiToken(NewApiToken {
        name: name.into(),
        id: name.into(),
        secret: "hash".into(),
        role: Role::Viewer,
        expires: expires.map(Into::into),
        ca_fingerprint: None,
        tenant: None,
        networks: networks.iter().map(|one| (*one).to_owned()).collect(),
    })
}

async fn token_for(c: &mut Catalogue, address: &str) -> Option<String> {
    let now = "2027-01-01T00:00:00Z".into();
    let found = source_network::token_for(&mut c.conn, address.parse().unwrap(), &now);
    found.await.unwrap().map(|token| token.name)
}

#[test]
fn source_network_has_one_canonical_form() {
    for (text, canonical) in [
        (" 10.0.0.0/24", "10.0.0.0/24"),
        ("10.0.0.7", "10.0.0.7/32"),
        ("FD00:0::/64", "fd00::/64"),
        ("::1", "::1/128"),
        ("::ffff:10.0.0.0/104", "10.0.0.0/8"),
        ("::ffff:10.0.0.7", "10.0.0.7/32"),
    ] {
        assert_eq!(text.parse::<Network>().unwrap().to_string(), canonical);
    }
    for text in ["0.0.0.0/0", "::/0", "10.0.0.1/0", "::ffff:0:0/96"] {
        assert_eq!(text.parse::<Network>(), Err(NetworkError::Everything), "{text}");
    }
    for text in ["", "host", "10.0.0.0/33", "10.0.0.0/", "010.0.0.0/8", "10.0/16"] {
        assert_eq!(text.parse::<Network>(), Err(NetworkError::Malformed), "{text}");
    }
    let error = "10.0.0.7/24".parse::<Network>().unwrap_err();
    assert!(error.to_string().contains("10.0.0.0/24"), "{error}");
}

#[tokio::test]
async fn source_network_selects_the_longest_match_unless_it_has_expired() {
    let mut c = Catalogue::new().await;
    for action in [
        add("wide", &["10.0.0.0/8", "fd00::/64"], None),
        add("narrow", &["10.1.0.0/16"], Some("2028-01-01T00:00:00Z")),
        add("expired", &["10.1.1.1/32"], Some("2026-01-01T00:00:00Z")),
    ] {
        assert_eq!(c.run(action).await, Ok(Outcome::Created));
    }
    for (address, token) in [
        ("10.2.0.1", Some("wide")),
        ("fd00::5", Some("wide")),
        ("10.1.1.2", Some("narrow")),
        ("10.1.1.1", None),
        ("::ffff:10.1.0.1", Some("narrow")),
        ("11.0.0.1", None),
        ("fd00:0:0:1::5", None),
    ] {
        assert_eq!(token_for(&mut c, address).await.as_deref(), token, "{address}");
    }
    let again = add("again", &["10.1.0.0/16"], None);
    std::assert_matches!(c.run(again.clone()).await, Err(Rejected::Exists { .. }));
    let (name, expect) = ("narrow".into(), None);
    c.run(Action::DeleteApiToken(DeleteApiToken { name, expect }))
        .await
        .unwrap();
    assert_eq!(token_for(&mut c, "10.1.1.2").await.unwrap(), "wide");
    assert_eq!(c.run(again).await, Ok(Outcome::Created));
}
