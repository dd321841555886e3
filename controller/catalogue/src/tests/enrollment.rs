//! Tests of join tokens, enrollment, key revocation and CA rotation.

use super::*;
use crate::ca::CaRotation;
use crate::enrollment::{Join, NewToken, identity_key};
use crate::node::DeleteNode;
use crate::recovery::NewTimeline;

fn token(id: &str, role: &str, name: &str) -> Action {
    Action::AddToken(NewToken {
        id: id.into(),
        secret: format!("hash of {id}"),
        role: role.into(),
        name: name.into(),
        expires: "2026-01-02T00:00:00.000Z".into(),
        ca_fingerprint: None,
        tenant: None,
    })
}

fn join(id: &str, role: &str, name: &str, key: &str) -> Action {
    Action::Join(Join {
        token: id.into(),
        secret: format!("hash of {id}"),
        role: role.into(),
        name: name.into(),
        key: key.into(),
    })
}

async fn key_of(c: &mut Catalogue, role: &str, name: &str) -> Option<String> {
    identity_key(&mut c.conn, role, name).await.unwrap()
}

#[tokio::test]
async fn join_token_is_single_use_and_bound_to_one_name() {
    let mut c = cluster().await;
    let unknown = c.run(token("t0", "node", "s9")).await;
    assert!(matches!(unknown, Err(Rejected::NotFound { .. })), "{unknown:?}");
    c.run(token("t1", "node", "s1")).await.unwrap();
    let wrong = Action::Join(Join {
        token: "t1".into(),
        secret: "guessed".into(),
        role: "node".into(),
        name: "s1".into(),
        key: "k".into(),
    });
    for rejected in [
        wrong,
        join("t2", "node", "s1", "k"),
        join("t1", "node", "s2", "k"),
        join("t1", "controller", "s1", "k"),
    ] {
        assert!(
            matches!(
                c.run(rejected.clone()).await,
                Err(Rejected::NotFound { .. } | Rejected::State { .. })
            ),
            "{rejected:?}"
        );
    }
    assert_eq!(key_of(&mut c, "node", "s1").await, None);
    assert_eq!(c.run(join("t1", "node", "s1", "k")).await, Ok(Outcome::Changed));
    // The node retries because the response was lost.
    assert_eq!(c.run(join("t1", "node", "s1", "k")).await, Ok(Outcome::Unchanged));
    let stolen = c.run(join("t1", "node", "s1", "another")).await.unwrap_err();
    assert!(stolen.to_string().contains("has already been used"), "{stolen}");
    assert_eq!(key_of(&mut c, "node", "s1").await.as_deref(), Some("k"));
    // With a new token, another machine can take over the node's name.
    c.run(token("t3", "node", "s1")).await.unwrap();
    c.run(join("t3", "node", "s1", "another")).await.unwrap();
    assert_eq!(key_of(&mut c, "node", "s1").await.as_deref(), Some("another"));
}

#[tokio::test]
async fn expired_join_token_is_rejected() {
    let mut c = cluster().await;
    let spec = tenant("kc1");
    c.run(Action::CreateTenant(spec)).await.unwrap();
    for (id, name, tenant) in [("t1", "s1", None), ("t2", "", Some("kc1".to_owned()))] {
        let old = Action::AddToken(NewToken {
            id: id.into(),
            secret: format!("hash of {id}"),
            role: "node".into(),
            name: name.into(),
            expires: "2025-12-31T23:59:59.999Z".into(),
            ca_fingerprint: None,
            tenant,
        });
        c.run(old).await.unwrap();
        let command = Command {
            at: "2026-01-01T00:00:00.000Z".into(),
            principal: None,
            action: join(id, "node", "s1", "k"),
        };
        let index = c.index + 1;
        let rejected = apply(&mut c.conn, index, &command).await.unwrap().unwrap_err();
        assert!(
            rejected.to_string().contains("expired at 2025-12-31"),
            "{rejected}"
        );
    }
    assert_eq!(key_of(&mut c, "node", "s1").await, None);
}

#[tokio::test]
async fn deleting_a_node_removes_its_identity_and_join_tokens() {
    let mut c = cluster().await;
    c.run(token("t1", "node", "k1")).await.unwrap();
    c.run(join("t1", "node", "k1", "k")).await.unwrap();
    c.run(token("t2", "node", "k1")).await.unwrap();
    c.run(Action::DeleteNode(DeleteNode {
        name: "k1".into(),
        expect: None,
        force: false,
    }))
    .await
    .unwrap();
    assert_eq!(key_of(&mut c, "node", "k1").await, None);
    std::assert_matches!(
        c.run(join("t2", "node", "k1", "k")).await,
        Err(Rejected::NotFound { .. })
    );
}

/// Returns a key id in the format that the catalogue stores.
fn key(number: u8) -> String {
    format!("{number:02x}").repeat(32)
}

async fn revoked(c: &mut Catalogue) -> Vec<String> {
    let keys = ca::revoked(&mut c.conn).await.unwrap();
    keys.keys().map(|key| key.0).collect()
}

#[tokio::test]
async fn keys_of_deleted_or_replaced_nodes_are_revoked() {
    let mut c = cluster().await;
    c.init(Uuid::from_u128(77)).await;
    for (token_id, name, key_number) in [("t1", "k1", 1), ("t2", "s1", 2), ("t3", "s1", 3)] {
        c.run(token(token_id, "node", name)).await.unwrap();
        c.run(join(token_id, "node", name, &key(key_number)))
            .await
            .unwrap();
    }
    assert_eq!(revoked(&mut c).await, [key(2)]);
    let delete = Action::DeleteNode(DeleteNode {
        name: "k1".into(),
        expect: None,
        force: false,
    });
    c.run(delete).await.unwrap();
    assert_eq!(revoked(&mut c).await, [key(1), key(2)]);
    // Controller keys are not revoked, because controllers hold the CA key itself.
    for (token_id, key_number) in [("t4", 4), ("t5", 5)] {
        c.run(token(token_id, "controller", "c4")).await.unwrap();
        c.run(join(token_id, "controller", "c4", &key(key_number)))
            .await
            .unwrap();
    }
    assert_eq!(revoked(&mut c).await, [key(1), key(2)]);

    // Revocations reported by nodes are accepted only after a restore, which may have lost them.
    let keys = || Action::RecoverRevokedKeys { keys: vec![key(3)] };
    assert_eq!(c.run(keys()).await, Ok(Outcome::Unchanged));
    let begin_timeline = |id| {
        Action::BeginTimeline(NewTimeline {
            holds_access: false,
            first_number: None,
            holds_requests: true,
            id: Uuid::from_u128(id),
            backup_index: 9,
            backup_at: "2026-01-01T00:00:00Z".into(),
            ca_certificate: String::new(),
        })
    };
    c.run(begin_timeline(88)).await.unwrap();
    assert_eq!(key_of(&mut c, "node", "s1").await, Some(key(3)));
    assert_eq!(c.run(keys()).await, Ok(Outcome::Changed));
    assert_eq!(key_of(&mut c, "node", "s1").await, None);
    assert_eq!(revoked(&mut c).await, [key(1), key(2), key(3)]);
}

async fn trusted_cas(c: &mut Catalogue) -> Vec<String> {
    let all = ca::trusted_cas(&mut c.conn).await.unwrap();
    let describe = |ca_row: ca::StoredCa| match ca_row.bridge {
        Some(bridge) => format!("{} ({bridge})", ca_row.certificate),
        None => ca_row.certificate,
    };
    all.into_iter().map(describe).collect()
}

#[tokio::test]
async fn ca_rotation_trusts_both_cas_until_it_is_finished() {
    let mut c = cluster().await;
    let rotate = |new: &str, old: &str| {
        Action::RotateCa(CaRotation {
            new: new.into(),
            old: old.into(),
            cross_signed: format!("{new} by {old}"),
        })
    };
    let drop_all_but = |stays: &str| Action::DropPreviousCa {
        current: stays.to_owned(),
    };
    assert_eq!(c.run(drop_all_but("A")).await, Ok(Outcome::Unchanged));
    c.run(token("t1", "node", "k1")).await.unwrap();
    c.run(join("t1", "node", "k1", &key(1))).await.unwrap();
    c.run(token("t2", "node", "k1")).await.unwrap();
    c.run(join("t2", "node", "k1", &key(2))).await.unwrap();
    assert_eq!(c.run(rotate("B", "A")).await, Ok(Outcome::Changed));
    assert_eq!(c.run(rotate("B", "A")).await, Ok(Outcome::Unchanged));
    assert_eq!(trusted_cas(&mut c).await, ["B (B by A)", "A"]);
    std::assert_matches!(c.run(rotate("C", "B")).await, Err(Rejected::State { .. }));
    c.run(token("t3", "node", "k1")).await.unwrap();
    c.run(join("t3", "node", "k1", &key(3))).await.unwrap();
    assert_eq!(revoked(&mut c).await, [key(1), key(2)]);

    std::assert_matches!(c.run(drop_all_but("A")).await, Err(Rejected::State { .. }));
    assert_eq!(c.run(drop_all_but("B")).await, Ok(Outcome::Changed));
    assert_eq!(c.run(drop_all_but("B")).await, Ok(Outcome::Unchanged));
    assert_eq!(trusted_cas(&mut c).await, ["B"]);
    // Key 1 was certified only by CA A, so its revocation is dropped together with A.
    assert_eq!(revoked(&mut c).await, [key(2)]);
    // A stale leader proposes a rotation that starts from the dropped CA.
    std::assert_matches!(c.run(rotate("C", "A")).await, Err(Rejected::State { .. }));
    assert_eq!(c.run(rotate("C", "B")).await, Ok(Outcome::Changed));
}

#[tokio::test]
async fn only_the_most_recently_prepared_ca_can_be_activated() {
    let mut c = cluster().await;
    let rotation = |new: &str, old: &str| CaRotation {
        new: new.into(),
        old: old.into(),
        cross_signed: format!("{new} by {old}"),
    };
    for new in ["B", "C"] {
        c.run(Action::PrepareCa(rotation(new, "A"))).await.unwrap();
    }
    assert!(
        trusted_cas(&mut c).await.is_empty(),
        "preparing a CA must not change the trusted CAs"
    );
    let late = c.run(Action::RotateCa(rotation("B", "A"))).await.unwrap_err();
    assert!(
        late.to_string()
            .contains("another rotation was started after this"),
        "{late}"
    );
    c.run(Action::RotateCa(rotation("C", "A"))).await.unwrap();
    assert_eq!(trusted_cas(&mut c).await, ["C (C by A)", "A"]);
    assert_eq!(ca::next(&mut c.conn).await.unwrap(), None);
    std::assert_matches!(
        c.run(Action::PrepareCa(rotation("D", "C"))).await,
        Err(Rejected::State { .. })
    );
    let stays = "C".to_owned();
    c.run(Action::DropPreviousCa { current: stays }).await.unwrap();
    // A CA is still recognized as a previous CA after further rotations.
    c.run(Action::RotateCa(rotation("D", "C"))).await.unwrap();
    for (name, is_previous) in [("A", true), ("C", true), ("D", false)] {
        assert_eq!(
            ca::is_previous(&mut c.conn, name).await.unwrap(),
            is_previous,
            "{name}"
        );
    }
}

#[tokio::test]
async fn tenant_key_limit_does_not_evict_other_revoked_keys() {
    let mut c = cluster().await;
    for (token_id, key_number) in [("t1", 1), ("t2", 2)] {
        c.run(token(token_id, "node", "s1")).await.unwrap();
        c.run(join(token_id, "node", "s1", &key(key_number)))
            .await
            .unwrap();
    }
    for tenant in ["a", "b"] {
        c.run(Action::CreateTenant(super::tenant(tenant))).await.unwrap();
        c.run(Action::AddToken(NewToken {
            id: tenant.into(),
            secret: format!("hash of {tenant}"),
            role: "node".into(),
            name: String::new(),
            expires: "9999-01-01T00:00:00.000Z".into(),
            ca_fingerprint: None,
            tenant: Some(tenant.into()),
        }))
        .await
        .unwrap();
    }
    c.run(join("a", "node", "ka", &key(3))).await.unwrap();
    // Simulate a tenant that rejoins many times under this name, each time with a new key.
    let many = "INSERT INTO revoked (key, added, tenant) WITH RECURSIVE n (i) AS (SELECT 1000 UNION ALL SELECT i + 1 FROM n \
        WHERE i < 1000 + ? - 3) SELECT printf('%064x', i), 1, 'a' FROM n";
    sqlx::query(many)
        .bind(i64::try_from(ca::MAX_NODE_KEYS).unwrap())
        .execute(&mut c.conn)
        .await
        .unwrap();
    c.run(join("a", "node", "ka", &key(4))).await.unwrap();
    let rejected = c.run(join("a", "node", "ka", &key(5))).await.unwrap_err();
    assert!(rejected.to_string().contains("rotate-authority"), "{rejected}");
    std::assert_matches!(
        c.run(join("a", "node", "kb", &key(5))).await,
        Err(Rejected::State { .. })
    );
    assert!(
        revoked(&mut c).await.contains(&key(1)),
        "the revoked key of the cluster's own node was evicted"
    );
    // Other tenants are not affected, and the tenant's nodes can still be deleted.
    c.run(join("b", "node", "kb", &key(6))).await.unwrap();
    c.run(Action::DeleteNode(DeleteNode {
        name: "ka".into(),
        expect: None,
        force: false,
    }))
    .await
    .unwrap();
    let now = revoked(&mut c).await;
    assert!(now.contains(&key(3)) && now.contains(&key(4)));
    std::assert_matches!(
        c.run(join("a", "node", "ka", &key(5))).await,
        Err(Rejected::State { .. })
    );
}
