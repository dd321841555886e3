//! Tests of tenant isolation and quotas: a tenant cannot see, use or take over another tenant's objects, and
//! cannot exceed its quota.

use std::net::SocketAddr;

use stor_api::calls;
use stor_api::client::{Client, Error, Filter};
use stor_api::objects::{
    AttachmentSpec, Health, NodeKind, TenantChange, TenantSpec, TokenRole, TokenSpec, VolumeChange,
    VolumeSpec,
};
use stor_pki::{Identity, PrivateKey, Trust};

use crate::access::bearer;
use crate::controllers::{Controller, TEST_TIMEOUT, cluster, node, online, storage, until};
use crate::satellite::Satellite;
use crate::tenant_isolation;
use crate::volumes::spec;

const GIB: u64 = 1 << 30;

async fn tenant(controllers: &[Controller], name: &str, volumes: u64, bytes: u64) -> Client {
    bearer(
        controllers[1].url(),
        &tenant_token(controllers, name, volumes, bytes).await,
    )
}

/// Creates a tenant and an API token with the same name. Returns the token.
pub(crate) async fn tenant_token(controllers: &[Controller], name: &str, volumes: u64, bytes: u64) -> String {
    let admin = controllers[0].client();
    let spec = TenantSpec {
        name: name.into(),
        pools: Vec::new(),
        quota_bytes: Some(bytes),
        quota_volumes: Some(volumes),
        ..Default::default()
    };
    admin.send(calls::create_tenant(&spec)).await.unwrap();
    let token = TokenSpec {
        name: name.into(),
        role: TokenRole::Tenant,
        days: None,
        tenant: Some(name.into()),
        nonce: None,
        networks: Vec::new(),
    };
    admin.create_token(&token).await.unwrap().token
}

/// Starts an unregistered diskless node that joins with its tenant's join token.
pub(crate) async fn join_tenant_node(controllers: &[Controller], tenant: &str, name: &str) -> Satellite {
    let admin = controllers[0].client();
    let token = admin
        .send(calls::tenant_join_token(tenant))
        .await
        .unwrap()
        .token
        .parse()
        .unwrap();
    let peers: Vec<SocketAddr> = controllers.iter().map(|controller| controller.peer).collect();
    let addresses: Vec<String> = peers.iter().map(ToString::to_string).collect();
    let (identity, key) = (Identity::node(name), PrivateKey::generate().unwrap());
    let credentials = stor_pki::join(&addresses, &token, &identity, &key, &[], TEST_TIMEOUT)
        .await
        .unwrap();
    let satellite = Satellite::start(name, peers, Trust::new(credentials).unwrap());
    until("the node is online", async || {
        admin.node(name).await.is_ok_and(|node| online(&node))
    })
    .await;
    satellite
}

pub(crate) fn sized(name: &str, size: u64) -> VolumeSpec {
    VolumeSpec {
        size_bytes: size,
        ..spec(name)
    }
}

fn names<T>(items: Vec<T>, name: impl Fn(T) -> String) -> Vec<String> {
    items.into_iter().map(name).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenants_cannot_see_each_others_objects() {
    let (_root, controllers) = cluster(3).await;
    let admin = controllers[0].client();
    let _satellites = storage(&controllers, 2).await;
    let (token_a, _node_a) = tenant_isolation::populate_tenant(&controllers, "alpha").await;
    let (token_b, _node_b) = tenant_isolation::populate_tenant(&controllers, "beta").await;
    let a = bearer(controllers[1].url(), &token_a);
    let b = bearer(controllers[1].url(), &token_b);
    admin
        .send(calls::create_volume(&sized("own", GIB)))
        .await
        .unwrap();
    let admin_view = admin.volume("volume-alpha").await.unwrap();
    assert_eq!(admin_view.tenant.as_deref(), Some("alpha"));

    let all = Filter::default();
    for (client, name) in [(&a, "alpha"), (&b, "beta")] {
        let (volume, kube) = (format!("volume-{name}"), format!("node-{name}"));
        assert_eq!(names(client.volumes(&all).await.unwrap(), |v| v.name), [&*volume]);
        let io = client.io(None, 20).await.unwrap();
        assert_eq!(names(io.volumes, |v| v.name), [&*volume]);
        assert_eq!(names(io.nodes, |n| n.name), [&*kube]);
        assert_eq!(names(client.nodes().await.unwrap(), |n| n.name), [kube]);
        let replicas = client.replicas(&all).await.unwrap();
        assert!(replicas.iter().all(|r| r.volume == volume));
    }
    let alpha_filter = Filter {
        tenant: Some("alpha".into()),
        ..Filter::default()
    };
    let volumes = names(admin.volumes(&alpha_filter).await.unwrap(), |v| v.name);
    assert_eq!(volumes, ["volume-alpha"]);
    // To a tenant, a volume without a tenant is not found. The tenant only learns that the name is in use.
    std::assert_matches!(b.volume("own").await, Err(Error::NotFound { .. }));
    std::assert_matches!(
        b.send(calls::delete_volume("own", true)).await,
        Err(Error::NotFound { .. })
    );
    for name in ["volume-alpha", "own"] {
        let error = b.send(calls::create_volume(&sized(name, GIB))).await.unwrap_err();
        assert!(
            error.to_string().contains("the name is already in use"),
            "{error}"
        );
    }
    // A tenant's volume cannot be attached on another tenant's node, even by an admin. A tenant can attach
    // only on its own nodes.
    std::assert_matches!(
        b.send(calls::attach("volume-beta", &attached("s1"))).await,
        Err(Error::NotFound { .. })
    );
    b.send(calls::create_volume(&sized("idle-beta", GIB)))
        .await
        .unwrap();
    let rejection = admin
        .send(calls::attach("idle-beta", &attached("node-alpha")))
        .await;
    let rejection = rejection.unwrap_err().to_string();
    assert!(rejection.contains("belongs to tenant alpha"), "{rejection}");
    // A tenant's join token cannot claim the name of a node that it does not own.
    let token = admin.send(calls::tenant_join_token("alpha")).await.unwrap();
    let token = token.token.parse().unwrap();
    let peers = [controllers[0].peer.to_string()];
    for name in ["node-beta", "s1"] {
        let key = PrivateKey::generate().unwrap();
        let result = stor_pki::join(&peers, &token, &Identity::node(name), &key, &[], TEST_TIMEOUT).await;
        assert!(
            matches!(result, Err(stor_pki::JoinError::Rejected { .. })),
            "{name}"
        );
    }
    tenant_isolation::assert_isolated(&controllers, &token_a, &token_b).await;
    std::assert_matches!(
        admin.send(calls::delete_tenant("alpha")).await,
        Err(Error::Conflict(_))
    );
    assert_ne!(admin.status().await.unwrap().health, Health::Err);
    for controller in controllers {
        controller.running.stop().await;
    }
}

pub(crate) fn attached(node: &str) -> AttachmentSpec {
    AttachmentSpec {
        node: node.into(),
        transport: Some("socket".into()),
        ..AttachmentSpec::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_requests_cannot_exceed_the_quota() {
    let (_root, controllers) = cluster(3).await;
    let admin = controllers[0].client();
    let _satellites = storage(&controllers, 2).await;
    admin
        .send(calls::create_node(&node("k1", NodeKind::Diskless)))
        .await
        .unwrap();
    let a = tenant(&controllers, "a", 3, 10 * GIB).await;
    let tasks: Vec<_> = (0..12)
        .map(|number| {
            let a = a.clone();
            tokio::spawn(async move {
                a.send(calls::create_volume(&sized(&format!("v{number}"), GIB)))
                    .await
            })
        })
        .collect();
    let mut created = 0;
    for task in tasks {
        match task.await.unwrap() {
            Ok(_) => created += 1,
            Err(Error::Conflict(problem)) => assert_eq!(problem.code(), "quota", "{problem:?}"),
            Err(other) => panic!("{other}"),
        }
    }
    assert_eq!(created, 3);
    let usage = admin.tenant("a").await.unwrap();
    assert_eq!((usage.volumes, usage.bytes), (3, 3 * GIB));
    // A resize counts against the quota, including a resize that is still in progress.
    let resize_to = |gib: u64| VolumeChange {
        size_bytes: Some(gib * GIB),
        ..VolumeChange::default()
    };
    let name = a.volumes(&Filter::default()).await.unwrap()[0].name.clone();
    until("the volume is created", async || {
        a.volume(&name).await.unwrap().state != stor_api::objects::VolumeState::Creating
    })
    .await;
    a.send(calls::change_volume(&name, &resize_to(8))).await.unwrap();
    std::assert_matches!(
        a.send(calls::change_volume(&name, &resize_to(9))).await,
        Err(Error::Conflict(_))
    );
    let unlimited = TenantChange {
        quota_bytes: Some(0),
        ..TenantChange::default()
    };
    std::assert_matches!(
        a.send(calls::change_tenant("a", &unlimited)).await,
        Err(Error::Unauthorized(_))
    );
    admin.send(calls::change_tenant("a", &unlimited)).await.unwrap();
    a.send(calls::change_volume(&name, &resize_to(9))).await.unwrap();
    // A tenant can neither see nor use pools that are not assigned to it.
    let other_pool = TenantChange {
        pools: Some(vec!["other".into()]),
        quota_volumes: Some(9),
        ..TenantChange::default()
    };
    admin.send(calls::change_tenant("a", &other_pool)).await.unwrap();
    assert_eq!(a.pools().await.unwrap().first(), None);
    let error = a.send(calls::create_volume(&sized("w", GIB))).await.unwrap_err();
    assert!(error.problem().unwrap().code() == "no-placement", "{error}");
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_of_a_tenant_covers_only_its_volumes() {
    let (_root, mut controllers) = cluster(1).await;
    let mut satellites = storage(&controllers, 2).await;
    let (token, _node_a) = tenant_isolation::populate_tenant(&controllers, "alpha").await;
    let (_, _node_b) = tenant_isolation::populate_tenant(&controllers, "beta").await;
    let alpha = bearer(controllers[0].url(), &token);
    let empty = bearer(
        controllers[0].url(),
        &tenant_token(&controllers, "empty", 1, GIB).await,
    );
    let foreign = VolumeSpec {
        tenant: Some("beta".into()),
        ..sized("gift", GIB)
    };
    let error = empty
        .send(calls::create_volume(&foreign))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("for another tenant"), "{error}");

    drop(satellites.pop());
    let announces_rebuild = async |client: &Client| {
        let work = client.status().await.unwrap().work;
        work.iter()
            .any(|line| line.starts_with("node s2: unless it returns"))
    };
    until("the rebuild is announced", async || {
        announces_rebuild(&controllers[0].client()).await
    })
    .await;
    assert!(!announces_rebuild(&alpha).await);
    drop(satellites);
    until("both volumes have a check", async || {
        let all = format!("{:?}", controllers[0].client().status().await.unwrap().checks);
        all.contains("volume/volume-alpha") && all.contains("volume/volume-beta")
    })
    .await;
    let status = alpha.status().await.unwrap();
    assert_ne!(status.health, Health::Ok);
    assert_eq!(status.volumes.values().sum::<u64>(), 1);
    assert!(
        status
            .checks
            .iter()
            .all(|check| check.objects == ["volume/volume-alpha"])
    );
    assert!(status.controllers.is_empty() && status.pools.is_empty() && status.nodes.storage == 0);
    assert!(!format!("{status:?}").contains("beta"), "{status:?}");
    let status = empty.status().await.unwrap();
    assert_eq!((status.health, status.volumes.len()), (Health::Ok, 0));
    controllers.remove(0).running.stop().await;
}
