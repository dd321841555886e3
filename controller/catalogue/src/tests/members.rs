//! Who may join, and who has.

use super::*;
use crate::ca::{self, Succession};

fn token(id: &str, role: &str, name: &str) -> Action {
    Action::AddToken(NewToken {
        id: id.into(),
        secret: format!("hash of {id}"),
        role: role.into(),
        name: name.into(),
        expires: "2026-01-02T00:00:00.000Z".into(),
        authority: None,
        tenant: None,
    })
}

fn join(id: &str, role: &str, name: &str, key: &str) -> Action {
    Action::Join {
        token: id.into(),
        secret: format!("hash of {id}"),
        role: role.into(),
        name: name.into(),
        key: key.into(),
    }
}

async fn key_of(c: &mut Catalogue, role: &str, name: &str) -> Option<String> {
    load::identity_key(&mut c.conn, role, name).await.unwrap()
}

#[tokio::test]
async fn a_token_lets_one_join_under_one_name_once() {
    let mut c = cluster().await;
    let unknown = c.run(token("t0", "node", "s9")).await;
    assert!(matches!(unknown, Err(Refused::NoSuch { .. })), "{unknown:?}");
    c.run(token("t1", "node", "s1")).await.unwrap();
    let wrong = Action::Join {
        token: "t1".into(),
        secret: "guessed".into(),
        role: "node".into(),
        name: "s1".into(),
        key: "k".into(),
    };
    for refused in [
        wrong,
        join("t2", "node", "s1", "k"),
        join("t1", "node", "s2", "k"),
        join("t1", "controller", "s1", "k"),
    ] {
        assert!(c.run(refused.clone()).await.is_err(), "{refused:?}");
    }
    assert_eq!(key_of(&mut c, "node", "s1").await, None);
    assert_eq!(c.run(join("t1", "node", "s1", "k")).await, Ok(Outcome::Changed));
    // Its answer was lost.
    assert_eq!(c.run(join("t1", "node", "s1", "k")).await, Ok(Outcome::Unchanged));
    let stolen = c.run(join("t1", "node", "s1", "another")).await.unwrap_err();
    assert!(stolen.to_string().contains("used already"), "{stolen}");
    assert_eq!(key_of(&mut c, "node", "s1").await.as_deref(), Some("k"));
    // A new token replaces the machine.
    c.run(token("t3", "node", "s1")).await.unwrap();
    c.run(join("t3", "node", "s1", "another")).await.unwrap();
    assert_eq!(key_of(&mut c, "node", "s1").await.as_deref(), Some("another"));
}

#[tokio::test]
async fn a_token_is_good_until_its_time_is_over() {
    let mut c = cluster().await;
    let wish = tenant("kc1");
    c.run(Action::CreateTenant(wish)).await.unwrap();
    for (id, name, tenant) in [("t1", "s1", None), ("t2", "", Some("kc1".to_owned()))] {
        let old = Action::AddToken(NewToken {
            id: id.into(),
            secret: format!("hash of {id}"),
            role: "node".into(),
            name: name.into(),
            expires: "2025-12-31T23:59:59.999Z".into(),
            authority: None,
            tenant,
        });
        c.run(old).await.unwrap();
        // A dry run knows no time.
        let command = Command {
            at: "2026-01-01T00:00:00.000Z".into(),
            by: None,
            action: join(id, "node", "s1", "k"),
        };
        let index = c.index + 1;
        let refused = apply(&mut c.conn, index, &command).await.unwrap().unwrap_err();
        assert!(
            refused.to_string().contains("was good until 2025-12-31"),
            "{refused}"
        );
    }
    assert_eq!(key_of(&mut c, "node", "s1").await, None);
}

#[tokio::test]
async fn a_node_that_is_forgotten_is_nobody_and_its_tokens_are_good_for_nothing() {
    let mut c = cluster().await;
    c.run(token("t1", "node", "k1")).await.unwrap();
    c.run(join("t1", "node", "k1", "k")).await.unwrap();
    c.run(token("t2", "node", "k1")).await.unwrap();
    c.run(Action::DeleteNode {
        name: "k1".into(),
        expect: None,
        force: false,
    })
    .await
    .unwrap();
    assert_eq!(key_of(&mut c, "node", "k1").await, None);
    assert!(c.run(join("t2", "node", "k1", "k")).await.is_err());
}

/// What the catalogue calls a key.
fn key(number: u8) -> String {
    format!("{number:02x}").repeat(32)
}

async fn revoked(c: &mut Catalogue) -> Vec<String> {
    let keys = ca::revoked(&mut c.conn).await.unwrap();
    keys.keys().map(|key| key.0).collect()
}

#[tokio::test]
async fn keys_of_nodes_that_are_gone_or_replaced_are_worth_nothing() {
    let mut c = cluster().await;
    let id = Uuid::from_u128(77);
    c.run(Action::InitCluster { id }).await.unwrap();
    for (token_id, name, mine) in [("t1", "k1", 1), ("t2", "s1", 2), ("t3", "s1", 3)] {
        c.run(token(token_id, "node", name)).await.unwrap();
        c.run(join(token_id, "node", name, &key(mine))).await.unwrap();
    }
    assert_eq!(revoked(&mut c).await, [key(2)]);
    let delete = Action::DeleteNode {
        name: "k1".into(),
        expect: None,
        force: false,
    };
    c.run(delete).await.unwrap();
    assert_eq!(revoked(&mut c).await, [key(1), key(2)]);
    // Controllers have the authority's own key.
    for (token_id, mine) in [("t4", 4), ("t5", 5)] {
        c.run(token(token_id, "controller", "c4")).await.unwrap();
        c.run(join(token_id, "controller", "c4", &key(mine)))
            .await
            .unwrap();
    }
    assert_eq!(revoked(&mut c).await, [key(1), key(2)]);

    // What nodes remember is taken over only after a restore, which may have forgotten it.
    let keys = || Action::RecallRevoked { keys: vec![key(3)] };
    assert_eq!(c.run(keys()).await, Ok(Outcome::Unchanged));
    let history = |id| {
        Action::BeginHistory(NewHistory {
            id: Uuid::from_u128(id),
            backup_index: 9,
            backup_at: "2026-01-01T00:00:00Z".into(),
            authority: String::new(),
        })
    };
    c.run(history(88)).await.unwrap();
    assert_eq!(key_of(&mut c, "node", "s1").await, Some(key(3)));
    assert_eq!(c.run(keys()).await, Ok(Outcome::Changed));
    assert_eq!(key_of(&mut c, "node", "s1").await, None);
    assert_eq!(revoked(&mut c).await, [key(1), key(2), key(3)]);
}

async fn known(c: &mut Catalogue) -> Vec<String> {
    let all = ca::authorities(&mut c.conn).await.unwrap();
    let show = |one: ca::Authority| match one.bridge {
        Some(bridge) => format!("{} ({bridge})", one.certificate),
        None => one.certificate,
    };
    all.into_iter().map(show).collect()
}

#[tokio::test]
async fn one_authority_takes_the_place_of_another_and_then_stands_alone() {
    let mut c = cluster().await;
    let succeed = |new: &str, old: &str| {
        Action::SucceedAuthority(Succession {
            new: new.into(),
            old: old.into(),
            bridge: format!("{new} by {old}"),
        })
    };
    let drop_all_but = |stays: &str| Action::DropAuthority {
        stays: stays.to_owned(),
    };
    assert_eq!(c.run(drop_all_but("A")).await, Ok(Outcome::Unchanged));
    c.run(token("t1", "node", "k1")).await.unwrap();
    c.run(join("t1", "node", "k1", &key(1))).await.unwrap();
    c.run(token("t2", "node", "k1")).await.unwrap();
    c.run(join("t2", "node", "k1", &key(2))).await.unwrap();
    assert_eq!(c.run(succeed("B", "A")).await, Ok(Outcome::Changed));
    assert_eq!(c.run(succeed("B", "A")).await, Ok(Outcome::Unchanged));
    assert_eq!(known(&mut c).await, ["B (B by A)", "A"]);
    assert!(c.run(succeed("C", "B")).await.is_err());
    c.run(token("t3", "node", "k1")).await.unwrap();
    c.run(join("t3", "node", "k1", &key(3))).await.unwrap();
    assert_eq!(revoked(&mut c).await, [key(1), key(2)]);

    assert!(c.run(drop_all_but("A")).await.is_err());
    assert_eq!(c.run(drop_all_but("B")).await, Ok(Outcome::Changed));
    assert_eq!(c.run(drop_all_but("B")).await, Ok(Outcome::Unchanged));
    assert_eq!(known(&mut c).await, ["B"]);
    // That of the first has no certificate but of A.
    assert_eq!(revoked(&mut c).await, [key(2)]);
    // A leader that has not heard of it yet.
    assert!(c.run(succeed("C", "A")).await.is_err());
    assert_eq!(c.run(succeed("C", "B")).await, Ok(Outcome::Changed));
}

#[tokio::test]
async fn of_several_authorities_the_one_that_was_prepared_last_succeeds() {
    let mut c = cluster().await;
    let of = |new: &str, old: &str| Succession {
        new: new.into(),
        old: old.into(),
        bridge: format!("{new} by {old}"),
    };
    for new in ["B", "C"] {
        c.run(Action::PrepareAuthority(of(new, "A"))).await.unwrap();
    }
    assert!(known(&mut c).await.is_empty(), "nothing has changed yet");
    let late = c.run(Action::SucceedAuthority(of("B", "A"))).await.unwrap_err();
    assert!(late.to_string().contains("began after this"), "{late}");
    c.run(Action::SucceedAuthority(of("C", "A"))).await.unwrap();
    assert_eq!(known(&mut c).await, ["C (C by A)", "A"]);
    assert_eq!(ca::next(&mut c.conn).await.unwrap(), None);
    assert!(c.run(Action::PrepareAuthority(of("D", "C"))).await.is_err());
    let stays = "C".to_owned();
    c.run(Action::DropAuthority { stays }).await.unwrap();
    // Also when others have come after it.
    c.run(Action::SucceedAuthority(of("D", "C"))).await.unwrap();
    for (one, former) in [("A", true), ("C", true), ("D", false)] {
        assert_eq!(ca::is_former(&mut c.conn, one).await.unwrap(), former, "{one}");
    }
}

#[tokio::test]
async fn what_a_tenant_replaces_pushes_out_nobodys_key() {
    let mut c = cluster().await;
    for (token_id, mine) in [("t1", 1), ("t2", 2)] {
        c.run(token(token_id, "node", "s1")).await.unwrap();
        c.run(join(token_id, "node", "s1", &key(mine))).await.unwrap();
    }
    for tenant in ["a", "b"] {
        c.run(Action::CreateTenant(super::tenant(tenant))).await.unwrap();
        c.run(Action::AddToken(NewToken {
            id: tenant.into(),
            secret: format!("hash of {tenant}"),
            role: "node".into(),
            name: String::new(),
            expires: "9999-01-01T00:00:00.000Z".into(),
            authority: None,
            tenant: Some(tenant.into()),
        }))
        .await
        .unwrap();
    }
    c.run(join("a", "node", "ka", &key(3))).await.unwrap();
    // It goes on joining under this name, each time with another key.
    let many = "INSERT INTO revoked (key, added, tenant) WITH RECURSIVE n (i) AS (SELECT 1000 UNION ALL SELECT i + 1 FROM n \
        WHERE i < 1000 + ? - 3) SELECT printf('%064x', i), 1, 'a' FROM n";
    sqlx::query(many)
        .bind(i64::try_from(ca::MOST_KEYS).unwrap())
        .execute(&mut c.conn)
        .await
        .unwrap();
    c.run(join("a", "node", "ka", &key(4))).await.unwrap();
    let refused = c.run(join("a", "node", "ka", &key(5))).await.unwrap_err();
    assert!(refused.to_string().contains("rotate-authority"), "{refused}");
    assert!(c.run(join("a", "node", "kb", &key(5))).await.is_err());
    assert!(
        revoked(&mut c).await.contains(&key(1)),
        "the cluster's own is forgotten"
    );
    // Others are not concerned, and whoever is to go goes.
    c.run(join("b", "node", "kb", &key(6))).await.unwrap();
    c.run(Action::DeleteNode {
        name: "ka".into(),
        expect: None,
        force: false,
    })
    .await
    .unwrap();
    let now = revoked(&mut c).await;
    assert!(now.contains(&key(3)) && now.contains(&key(4)));
    assert!(c.run(join("a", "node", "ka", &key(5))).await.is_err());
}
