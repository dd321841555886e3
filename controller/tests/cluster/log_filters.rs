//! Tests of the filters of the event log and the audit log.

use serde_json::Value;

use crate::controllers::cluster;
use crate::tenants::tenant_token;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_are_filtered_before_they_are_paged() {
    let (_root, mut controllers) = cluster(1).await;
    for name in ["alpha", "beta", "gamma"] {
        tenant_token(&controllers, name, 1, 1).await;
    }
    let controller = controllers.remove(0);
    let items = async |path: String| {
        let page: Value = controller.get(&path).await.json().await.unwrap();
        page["items"]
            .as_array()
            .unwrap_or_else(|| panic!("{path}: {page}"))
            .clone()
    };
    for log in ["/api/v1/events", "/api/v1/audit"] {
        for order in ["true", "false"] {
            let path = format!("{log}?newest_first={order}&text=BETA&limit=1");
            let found = items(path.clone()).await;
            assert!(found[0].to_string().contains("beta"), "{found:?}");
            let time = found[0]["time"].as_str().unwrap();
            assert_eq!(items(format!("{path}&since={time}&until={time}")).await, found);
        }
        for query in [
            "text=%25",
            "since=2999-01-01T00:00:00Z",
            "until=2001-01-01T00:00:00-05:00",
        ] {
            assert_eq!(items(format!("{log}?{query}")).await.len(), 0, "{query}");
        }
        for query in ["since=yesterday", "severity=loud", "txet=a"] {
            assert_eq!(
                controller.get(&format!("{log}?{query}")).await.status(),
                422,
                "{query}"
            );
        }
    }
    for (severity, count) in [("info", 3), ("warning", 0)] {
        let found = items(format!("/api/v1/events?text=tenant-created&severity={severity}")).await;
        assert_eq!(found.len(), count);
    }
    controller.running.stop().await;
}
