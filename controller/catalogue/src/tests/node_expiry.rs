//! Tests of the deletion of a tenant's offline nodes.

use super::*;
use crate::ca::MAX_EXPIRED_KEYS;
use crate::enrollment::{Join, NewToken};
use crate::node::{ExpireNode, NodeConnection, NodeReported, ReportedNodeInfo};

async fn with_tenant() -> Catalogue {
    let mut c = with_volume().await;
    c.init(Uuid::from_u128(77)).await;
    c.run(Action::CreateTenant(tenant("t"))).await.unwrap();
    let token = NewToken {
        id: "t".into(),
        secret: "hash".into(),
        role: "node".into(),
        name: String::new(),
        expires: "2027-01-01T00:00:00.000Z".into(),
        ca_fingerprint: None,
        tenant: Some("t".into()),
    };
    c.run(Action::AddToken(token)).await.unwrap();
    c
}

/// Joins with the key `name`, connects and disconnects. Returns the command that expires the node.
async fn visit(c: &mut Catalogue, name: &str, rejoins: bool) -> Action {
    let join = Action::Join(Join {
        token: "t".into(),
        secret: "hash".into(),
        role: "node".into(),
        name: name.into(),
        key: name.into(),
    });
    let info = ReportedNodeInfo {
        data_address: None,
        version: "1".into(),
        boot_id: "b".into(),
        transports: Vec::new(),
        rejoins,
    };
    let name = name.to_owned();
    let connection = |online| {
        Action::NodeConnection(NodeConnection {
            name: name.clone(),
            online,
        })
    };
    for action in [
        join,
        Action::NodeReported(NodeReported {
            name: name.clone(),
            info,
        }),
        connection(true),
        connection(false),
    ] {
        c.run(action).await.unwrap();
    }
    let node = node::node(&mut c.conn, &name).await.unwrap().unwrap();
    let offline_since = node.offline_since.unwrap();
    Action::ExpireNode(ExpireNode { name, offline_since })
}

#[tokio::test]
async fn only_an_unused_offline_node_that_can_rejoin_expires() {
    let mut c = with_tenant().await;
    let outdated = visit(&mut c, "w1", true).await;
    let expire = visit(&mut c, "w1", true).await;
    std::assert_matches!(c.run(outdated).await, Err(Rejected::State { .. }));
    assert_eq!(c.run(expire).await, Ok(Outcome::Changed));
    assert_eq!(node::node(&mut c.conn, "w1").await.unwrap(), None);
    assert!(ca::is_revoked(&mut c.conn, "w1").await.unwrap());

    let cannot_rejoin = visit(&mut c, "w2", false).await;
    std::assert_matches!(c.run(cannot_rejoin).await, Err(Rejected::State { .. }));

    let in_use = visit(&mut c, "w3", true).await;
    c.conn.execute("UPDATE volumes SET owner = 'w3'").await.unwrap();
    std::assert_matches!(c.run(in_use).await, Err(Rejected::InUse { .. }));
}

#[tokio::test]
async fn keys_of_expired_nodes_do_not_accumulate() {
    let mut c = with_tenant().await;
    let expire = visit(&mut c, "w1", true).await;
    let keys = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n WHERE i < {MAX_EXPIRED_KEYS}) \
         INSERT INTO revoked (key, added, tenant, expired) SELECT i, -i, 't', 1 FROM n \
         UNION ALL VALUES ('deleted', -9999, 't', 0), ('other tenant', -9999, 'u', 1)"
    );
    c.conn.execute(AssertSqlSafe(keys).into_sql_str()).await.unwrap();
    c.run(expire).await.unwrap();
    let oldest = MAX_EXPIRED_KEYS.to_string();
    assert!(!ca::is_revoked(&mut c.conn, &oldest).await.unwrap());
    for key in ["w1", "1", "deleted", "other tenant"] {
        assert!(ca::is_revoked(&mut c.conn, key).await.unwrap(), "{key}");
    }
}
