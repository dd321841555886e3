//! Tests of I/O ceilings: they reach the engines, and a tenant cannot lift them.

use serde_json::{from_value, json};
use stor_api::calls;
use stor_api::objects::Limits;

use crate::access::bearer;
use crate::controllers::{cluster, storage, until};
use crate::tenant_isolation::populate_tenant;

const VOLUME: &str = "volume-a";

fn limits(iops: u64, bytes: u64) -> Limits {
    Limits {
        iops: Some(iops),
        bytes_per_second: Some(bytes),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lowest_limit_reaches_the_engine_and_binds_copies() {
    let (_root, mut controllers) = cluster(1).await;
    let _satellites = storage(&controllers, 2).await;
    let (token, node) = populate_tenant(&controllers, "a").await;
    let (admin, tenant) = (controllers[0].client(), bearer(controllers[0].url(), &token));
    let enforced = async |iops, bytes| {
        until(&format!("the engine has {iops} and {bytes}"), async || {
            let engines = node.desired().engines;
            engines
                .iter()
                .any(|one| (one.max_iops, one.max_bytes_per_second) == (iops, bytes))
        })
        .await;
    };
    let change = |body| tenant.send(calls::change_volume(VOLUME, &from_value(body).unwrap()));
    for name in ["slow", "fast"] {
        admin
            .send(calls::create_class(&from_value(json!({ "name": name })).unwrap()))
            .await
            .unwrap();
    }
    admin
        .send(calls::set_class_ceiling("slow", &limits(200, 0)))
        .await
        .unwrap();
    admin
        .send(calls::set_tenant_ceiling("a", &limits(500, 9000)))
        .await
        .unwrap();
    enforced(500, 9000).await;
    change(json!({ "limits": limits(50, 99_000) })).await.unwrap();
    enforced(50, 9000).await;
    change(json!({ "limits": limits(0, 0) })).await.unwrap();
    enforced(500, 9000).await;
    change(json!({ "class": "slow" })).await.unwrap();
    enforced(200, 9000).await;
    admin
        .send(calls::set_class_ceiling("slow", &limits(100, 0)))
        .await
        .unwrap();
    enforced(100, 9000).await;

    let fast = from_value(json!({ "name": "copy", "class": "fast" })).unwrap();
    for error in [
        change(json!({ "class": "fast" })).await.unwrap_err(),
        tenant.send(calls::clone_volume(VOLUME, &fast)).await.unwrap_err(),
        tenant
            .send(calls::restore(VOLUME, "name-a", &fast))
            .await
            .unwrap_err(),
        admin.send(calls::delete_class("slow")).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("I/O ceiling"), "{error}");
    }
    let plain = from_value(json!({ "name": "copy" })).unwrap();
    tenant
        .send(calls::restore(VOLUME, "name-a", &plain))
        .await
        .unwrap();
    let copy = tenant.volume("copy").await.unwrap();
    assert_eq!(copy.effective_limits, Some(limits(100, 9000)));

    let lift = from_value(json!({ "class": "fast" })).unwrap();
    admin.send(calls::change_volume(VOLUME, &lift)).await.unwrap();
    enforced(500, 9000).await;
    admin
        .send(calls::set_tenant_ceiling("a", &limits(0, 0)))
        .await
        .unwrap();
    enforced(0, 0).await;
    controllers.remove(0).running.stop().await;
}
