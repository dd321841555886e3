//! Two tenants on one cluster: neither sees, uses or takes anything of the other's, nor more than he may have.

use std::net::SocketAddr;

use stor_api::client::{Client, Error, Filter};
use stor_api::objects::{
    AttachmentSpec, Health, NodeKind, TenantChange, TenantSpec, TokenRole, TokenSpec, VolumeChange,
    VolumeSpec,
};
use stor_pki::{Identity, PrivateKey, Trust};

use crate::access::bearer;
use crate::controllers::{Controller, PATIENCE, cluster, node, online, storage, until};
use crate::others;
use crate::satellite::Satellite;
use crate::volumes::spec;

const GIB: u64 = 1 << 30;

async fn tenant(controllers: &[Controller], name: &str, volumes: u64, bytes: u64) -> Client {
    bearer(
        controllers[1].url(),
        &tenant_token(controllers, name, volumes, bytes).await,
    )
}

/// Makes a tenant, and a token of its own name for it.
pub(crate) async fn tenant_token(controllers: &[Controller], name: &str, volumes: u64, bytes: u64) -> String {
    let admin = controllers[0].client();
    let spec = TenantSpec {
        name: name.into(),
        pools: Vec::new(),
        quota_bytes: Some(bytes),
        quota_volumes: Some(volumes),
        quota_snapshots: None,
    };
    admin.create_tenant(&spec).await.unwrap();
    let token = TokenSpec {
        name: name.into(),
        role: TokenRole::Tenant,
        days: None,
        tenant: Some(name.into()),
        nonce: None,
    };
    admin.create_token(&token).await.unwrap().token
}

/// A diskless node that nobody registered, with its tenant's token.
pub(crate) async fn joined(controllers: &[Controller], tenant: &str, name: &str) -> Satellite {
    let admin = controllers[0].client();
    let token = admin
        .tenant_join_token(tenant)
        .await
        .unwrap()
        .token
        .parse()
        .unwrap();
    let peers: Vec<SocketAddr> = controllers.iter().map(|one| one.peer).collect();
    let addresses: Vec<String> = peers.iter().map(ToString::to_string).collect();
    let (who, key) = (Identity::node(name), PrivateKey::generate().unwrap());
    let credentials = stor_pki::join(&addresses, &token, &who, &key, &[], PATIENCE)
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
async fn one_does_not_see_what_is_the_others() {
    let (_root, controllers) = cluster(3).await;
    let admin = controllers[0].client();
    let _satellites = storage(&controllers, 2).await;
    let (token_a, _node_a) = others::settle(&controllers, "alpha").await;
    let (token_b, _node_b) = others::settle(&controllers, "beta").await;
    let a = bearer(controllers[1].url(), &token_a);
    let b = bearer(controllers[1].url(), &token_b);
    admin.create_volume(&sized("own", GIB)).await.unwrap();
    let shown = admin.volume("volume-alpha").await.unwrap();
    assert_eq!(shown.tenant.as_deref(), Some("alpha"));

    let all = Filter::default();
    for (one, name) in [(&a, "alpha"), (&b, "beta")] {
        let (volume, kube) = (format!("volume-{name}"), format!("node-{name}"));
        assert_eq!(names(one.volumes(&all).await.unwrap(), |v| v.name), [&*volume]);
        assert_eq!(names(one.nodes().await.unwrap(), |n| n.name), [kube]);
        let replicas = one.replicas(&all).await.unwrap();
        assert!(replicas.iter().all(|r| r.volume == volume));
    }
    let of_a = Filter {
        tenant: Some("alpha".into()),
        ..Filter::default()
    };
    let volumes = names(admin.volumes(&of_a).await.unwrap(), |v| v.name);
    assert_eq!(volumes, ["volume-alpha"]);
    // Whoever asks for what is nobody's by name does not learn that it is there, except that the name is taken.
    assert!(matches!(b.volume("own").await, Err(Error::NotFound { .. })));
    assert!(matches!(
        b.delete_volume("own", true).await,
        Err(Error::NotFound { .. })
    ));
    for name in ["volume-alpha", "own"] {
        let taken = b.create_volume(&sized(name, GIB)).await.unwrap_err();
        assert!(taken.to_string().contains("the name is taken"), "{taken}");
    }
    // On his own nodes only, whoever asks.
    assert!(matches!(
        b.attach("volume-beta", &attached("s1")).await,
        Err(Error::NotFound { .. })
    ));
    b.create_volume(&sized("idle-beta", GIB)).await.unwrap();
    let refused = admin.attach("idle-beta", &attached("node-alpha")).await;
    let refused = refused.unwrap_err().to_string();
    assert!(refused.contains("belongs to tenant alpha"), "{refused}");
    // A name of somebody's node can't be taken with another's token.
    let token = admin.tenant_join_token("alpha").await.unwrap();
    let token = token.token.parse().unwrap();
    let peers = [controllers[0].peer.to_string()];
    for name in ["node-beta", "s1"] {
        let key = PrivateKey::generate().unwrap();
        let stolen = stor_pki::join(&peers, &token, &Identity::node(name), &key, &[], PATIENCE).await;
        assert!(
            matches!(stolen, Err(stor_pki::JoinError::Refused { .. })),
            "{name}"
        );
    }
    others::are_not_there(&controllers, &token_a, &token_b).await;
    assert!(matches!(
        admin.delete_tenant("alpha").await,
        Err(Error::Conflict(_))
    ));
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
async fn nobody_gets_more_than_his_quota_however_many_ask_at_once() {
    let (_root, controllers) = cluster(3).await;
    let admin = controllers[0].client();
    let _satellites = storage(&controllers, 2).await;
    admin.create_node(&node("k1", NodeKind::Diskless)).await.unwrap();
    let a = tenant(&controllers, "a", 3, 10 * GIB).await;
    let asking: Vec<_> = (0..12)
        .map(|number| {
            let a = a.clone();
            tokio::spawn(async move { a.create_volume(&sized(&format!("v{number}"), GIB)).await })
        })
        .collect();
    let mut made = 0;
    for one in asking {
        match one.await.unwrap() {
            Ok(_) => made += 1,
            Err(Error::Conflict(problem)) => assert_eq!(problem.code(), "quota", "{problem:?}"),
            Err(other) => panic!("{other}"),
        }
    }
    assert_eq!(made, 3);
    let shown = admin.tenant("a").await.unwrap();
    assert_eq!((shown.volumes, shown.bytes), (3, 3 * GIB));
    // Growing counts, too, and what grows already.
    let grown = |gib: u64| VolumeChange {
        size_bytes: Some(gib * GIB),
        ..VolumeChange::default()
    };
    let name = a.volumes(&Filter::default()).await.unwrap()[0].name.clone();
    until("the volume is there", async || {
        a.volume(&name).await.unwrap().state != stor_api::objects::VolumeState::Creating
    })
    .await;
    a.change_volume(&name, &grown(8)).await.unwrap();
    assert!(matches!(
        a.change_volume(&name, &grown(9)).await,
        Err(Error::Conflict(_))
    ));
    let more = TenantChange {
        quota_bytes: Some(0),
        ..TenantChange::default()
    };
    assert!(matches!(
        a.change_tenant("a", &more).await,
        Err(Error::Unauthorized(_))
    ));
    admin.change_tenant("a", &more).await.unwrap();
    a.change_volume(&name, &grown(9)).await.unwrap();
    // Pools that are not his are none to him.
    let elsewhere = TenantChange {
        pools: Some(vec!["other".into()]),
        quota_volumes: Some(9),
        ..TenantChange::default()
    };
    admin.change_tenant("a", &elsewhere).await.unwrap();
    assert!(a.pools().await.unwrap().is_empty());
    let refused = a.create_volume(&sized("w", GIB)).await.unwrap_err();
    assert!(refused.problem().unwrap().code() == "no-placement", "{refused}");
    for controller in controllers {
        controller.running.stop().await;
    }
}
