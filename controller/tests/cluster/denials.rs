//! Tests of denied requests and unprintable text in the audit log.

use stor_api::calls;
use stor_api::client::Client;
use stor_api::objects::Audited;
use stor_catalogue::audit::DENIED_REQUEST;

use crate::access::bearer;
use crate::controllers::{cluster, http_client, storage, until};
use crate::tenants::tenant_token;
use crate::volumes::spec;

/// Waits until the audit log has at least `count` denials, and returns all of them.
async fn denials(admin: &Client, count: usize) -> Vec<Audited> {
    let mut entries = Vec::new();
    until("the denials are recorded", async || {
        entries = admin.audit().await.unwrap();
        entries.retain(|entry| entry.change == DENIED_REQUEST);
        entries.len() >= count
    })
    .await;
    entries
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_requests_are_audited_on_every_controller() {
    let (_root, controllers) = cluster(3).await;
    let _satellites = storage(&controllers, 2).await;
    let admin = controllers[0].client();
    admin.send(calls::create_volume(&spec("db1"))).await.unwrap();
    let token = tenant_token(&controllers, "beta", 5, 1 << 30).await;
    let follower = controllers[1].url();
    let (http, tenant) = (http_client().build().unwrap(), bearer(follower.clone(), &token));

    let anonymous = http.delete(format!("{follower}/api/v1/tokens/{token}?token={token}"));
    assert_eq!(anonymous.send().await.unwrap().status(), 401);
    denials(&admin, 1).await;
    let backup = http.get(format!("{follower}/api/v1/backup")).bearer_auth(&token);
    assert_eq!(backup.send().await.unwrap().status(), 403);
    denials(&admin, 2).await;
    // Not recorded: an object that does not exist, a read, and the route between controllers.
    tenant.send(calls::delete_volume("db9", false)).await.unwrap_err();
    tenant.volume("db1").await.unwrap_err();
    let internal = http
        .post(format!("{follower}/peer/v1/denials"))
        .bearer_auth(&token);
    assert_eq!(internal.send().await.unwrap().status(), 404);
    tenant.send(calls::delete_token("beta")).await.unwrap_err();
    tenant.send(calls::delete_volume("db1", false)).await.unwrap_err();
    tenant.send(calls::delete_node("s1", false)).await.unwrap_err();

    let entries = denials(&admin, 5).await;
    assert!(
        entries.iter().all(|entry| entry.origin == "127.0.0.1"),
        "{entries:?}"
    );
    let line = |entry: &Audited| format!("{}, {}, {}", entry.who, entry.request, entry.outcome);
    assert_eq!(
        entries.iter().map(line).collect::<Vec<_>>(),
        [
            "unauthenticated, DELETE /api/v1/tokens/REDACTED, denied: 401 unauthorized",
            "token beta, GET /api/v1/backup, denied: 403 forbidden",
            "token beta, DELETE /api/v1/tokens/beta, denied: 403 forbidden",
            "token beta, DELETE /api/v1/volumes/db1, denied: volume db1 does not belong to tenant beta",
            "token beta, DELETE /api/v1/nodes/s1, denied: node s1 does not belong to tenant beta",
        ]
    );
    for controller in controllers {
        controller.running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_denials_add_few_entries() {
    let (_root, mut controllers) = cluster(1).await;
    let (http, url) = (http_client().build().unwrap(), controllers[0].url());
    for _ in 0..300 {
        let response = http.get(format!("{url}/api/v1/nodes")).send().await;
        assert_eq!(response.unwrap().status(), 401);
    }
    let entries = denials(&controllers[0].client(), 10).await;
    assert!(entries.len() < 30, "{entries:?}");
    controllers.remove(0).running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn control_characters_are_stored_escaped() {
    let (_root, mut controllers) = cluster(1).await;
    let url = format!(
        "{}/api/v1/classes/x%1b%5b2J%0aLINE2%e2%80%ae",
        controllers[0].url()
    );
    assert_eq!(
        controllers[0].http().delete(url).send().await.unwrap().status(),
        404
    );
    let entry = controllers[0].client().audit().await.unwrap().pop().unwrap();
    for text in [entry.change, entry.outcome] {
        assert!(text.contains(r"x\u{1b}[2J\nLINE2\u{202e}"), "{text:?}");
    }
    controllers.remove(0).running.stop().await;
}
