//! Tokens, mapped networks, roles and tenants on LINSTOR's API.

use anyhow::ensure;
use serde_json::{Value, json};
use stor_tests::clients::run_ok;
use stor_tests::cluster;

use super::api::{Api, RD, RG};
use super::column;

#[test]
fn requests_need_a_token_or_a_mapped_network() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        // Each check goes to every controller.
        let check = |status: u16, headers: &[&str]| {
            let api = Api::with_headers(cluster, headers);
            for _ in cluster.controllers() {
                let reply = api.send("GET /v1/nodes", "")?;
                ensure!(reply.status == status, "with {headers:?}: {reply:?}");
                ensure!(
                    status != 401 || reply.headers.contains("www-authenticate:"),
                    "{reply:?}"
                );
            }
            Ok(())
        };
        let anonymous = Api::with_headers(cluster, &[]);
        ensure!(anonymous.raw("GET /health", "")?.status == 200);
        anonymous.get("/v1/controller/version")?;
        check(401, &[])?;

        let token = cluster.storctl_line("token create script --role viewer")?;
        let bearer = format!("Authorization: Bearer {}", token.trim());
        let encoded = run_ok(
            "sh",
            &["-c", r#"printf 'anyone:%s' "$0" | base64 -w0"#, token.trim()],
        )?;
        let basic = format!("Authorization: Basic {encoded}");
        check(200, &[&bearer])?;
        check(200, &[&basic])?;
        cluster.storctl_line("token delete script --yes")?;
        check(401, &[&bearer])?;
        check(401, &[&basic])?;

        cluster.storctl_line("token create elsewhere --role admin --network 192.0.2.0/24")?;
        check(401, &[])?;
        check(401, &["X-Forwarded-For: 192.0.2.1", "Forwarded: for=192.0.2.1"])?;
        let mapped = Api::mapped(cluster)?;
        check(200, &[])?;
        // A web page must not act with the rights of its browser's network, and a bad token is not ignored.
        check(401, &["Origin: http://example.com"])?;
        check(401, &[&bearer])?;
        for _ in cluster.controllers() {
            ensure!(mapped.raw("GET /api/v1/volumes", "")?.status == 401);
        }
        mapped.call(403, "DELETE /v1/nodes/k1", "")?;
        mapped.spawn("DfltRscGrp", "res1")?;
        let audit = cluster.storctl_line("audit list")?;
        ensure!(
            audit
                .lines()
                .any(|line| line.contains("mapped") && line.contains("res1")),
            "{audit}"
        );
        cluster.storctl_line("token delete mapped --yes")?;
        check(401, &[])
    })
}

/// Returns the objects and properties that a caller sees, without measured values.
fn state(api: &Api<'_>) -> anyhow::Result<Value> {
    let resources = api.get("/v1/view/resources")?;
    Ok(json!([
        api.get(&format!("{RD}?with_volume_definitions=true"))?,
        api.get(RG)?,
        api.get("/v1/controller/properties")?,
        api.get("/v1/nodes/s1")?["props"],
        column(&api.get("/v1/nodes")?, "name"),
        column(&api.get("/v1/view/snapshots")?, "name"),
        [column(&resources, "name"), column(&resources, "node_name")],
    ]))
}

#[test]
fn roles_limit_changes() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let admin = Api::admin(cluster)?;
        let viewer = Api::with_token(cluster, "token create viewer --role viewer")?;
        let operator = Api::with_token(cluster, "token create operator --role operator")?;
        let props = json!({"override_props": {"Aux/key": "value"}});
        let node = json!({"name": "s4", "type": "satellite", "net_interfaces": [{"name": "default", "address": "127.0.0.1"}]});
        let spawn = json!({"resource_definition_name": "res1", "volume_sizes": [8192]});
        for (needs_admin, status, request, body) in [
            (false, 201, "POST /v1/resource-groups", &json!({"name": "rg1"})),
            (false, 200, "PUT /v1/resource-groups/rg1", &props),
            (false, 201, "POST /v1/resource-groups/rg1/spawn", &spawn),
            (
                false,
                201,
                "POST /v1/resource-definitions",
                &json!({"resource_definition": {"name": "empty"}}),
            ),
            (false, 200, "PUT /v1/resource-definitions/res1", &props),
            (
                false,
                201,
                "POST /v1/resource-definitions/res1/snapshots",
                &json!({"name": "snap1"}),
            ),
            (
                false,
                200,
                "DELETE /v1/resource-definitions/res1/snapshots/snap1",
                &json!({}),
            ),
            (false, 200, "DELETE /v1/resource-definitions/empty", &json!({})),
            (false, 200, "DELETE /v1/resource-definitions/res1", &json!({})),
            (true, 201, "POST /v1/nodes", &node),
            (true, 200, "PUT /v1/nodes/s1", &props),
            (true, 200, "DELETE /v1/nodes/s4", &json!({})),
        ] {
            let before = state(&viewer)?;
            viewer.call(403, request, body)?;
            if needs_admin {
                operator.call(403, request, body)?;
            }
            ensure!(state(&admin)? == before, "the denied {request} changed something");
            if needs_admin { &admin } else { &operator }.call(status, request, body)?;
        }
        viewer.call(403, "POST /v1/controller/properties", &props)?;
        // A query is a POST that changes nothing.
        viewer
            .call(200, &format!("POST {RG}/rg1/query-size-info"), "{}")
            .map(drop)
    })
}

#[test]
fn tenants_see_and_change_nothing_of_each_other() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let admin = Api::admin(cluster)?;
        admin.call(201, &format!("POST {RG}"), json!({"name": "rg1"}))?;
        let tenant = |name: &str| {
            cluster.storctl_line(&format!("tenant create {name}"))?;
            Api::with_token(cluster, &format!("tenant token {name}"))
        };
        let (owner, other) = (tenant("one")?, tenant("two")?);
        let definition = |name: &str| json!({"resource_definition": {"name": name}});
        owner.spawn("rg1", "res1")?;
        owner.call(201, &format!("POST {RD}"), definition("empty"))?;
        owner.call(
            201,
            &format!("POST {RD}/res1/snapshots"),
            json!({"name": "snap1"}),
        )?;
        other.call(201, &format!("POST {RD}"), definition("mine"))?;
        ensure!(cluster.run(cluster.client().volume("res1"))?.tenant.as_deref() == Some("one"));

        ensure!(column(&owner.get(RD)?, "name") == ["empty", "res1"]);
        ensure!(column(&other.get(RD)?, "name") == ["mine"]);
        for path in ["/v1/view/resources", "/v1/view/snapshots"] {
            ensure!(
                owner.get(path)? != json!([]) && other.get(path)? == json!([]),
                "{path}"
            );
        }
        for path in [
            "empty",
            "res1",
            "res1/resources",
            "res1/volume-definitions/0",
            "res1/snapshots/snap1",
        ] {
            other.call(404, &format!("GET {RD}/{path}"), "")?;
        }

        let before = state(&admin)?;
        let node = &admin.nodes("res1", |_| true)?[0];
        let props = json!({"override_props": {"DrbdOptions/Net/allow-two-primaries": "yes"}});
        let restore = json!({"to_resource": "mine"});
        for (request, body) in [
            (format!("POST {RD}"), &definition("res1")),
            (format!("PUT {RD}/res1"), &props),
            (format!("PUT {RD}/empty"), &props),
            (
                format!("PUT {RD}/res1/volume-definitions/0"),
                &json!({"size_kib": 16384}),
            ),
            (
                format!("POST {RD}/empty/volume-definitions"),
                &json!({"volume_definition": {"size_kib": 8192}}),
            ),
            (format!("POST {RD}/res1/resources/k1/make-available"), &json!({})),
            (format!("POST {RD}/res1/snapshots"), &json!({"name": "snap2"})),
            (format!("POST {RD}/res1/snapshot-rollback/snap1"), &json!({})),
            (
                format!("POST {RD}/res1/snapshot-restore-volume-definition/snap1"),
                &restore,
            ),
            (
                format!("POST {RD}/res1/snapshot-restore-resource/snap1"),
                &restore,
            ),
            (format!("POST {RD}/res1/clone"), &json!({"name": "copy1"})),
            (format!("PUT {RG}/rg1"), &props),
            (format!("PUT {RG}/DfltRscGrp"), &props),
            ("POST /v1/controller/properties".to_owned(), &props),
            ("PUT /v1/nodes/s1".to_owned(), &props),
        ] {
            let reply = other.send(&request, body)?;
            ensure!(reply.status >= 400, "{request}: {reply:?}");
        }
        for path in [
            "empty",
            "res1/snapshots/snap1",
            &format!("res1/resources/{node}"),
            "res1",
        ] {
            let reply = other.send(&format!("DELETE {RD}/{path}"), "")?;
            ensure!(
                reply.status >= 400 || reply.warning() == Some(3000),
                "{path}: {reply:?}"
            );
        }
        let after = state(&admin)?;
        ensure!(after == before, "{before} became {after}");

        for path in ["res1/snapshots/snap1", "res1", "empty"] {
            owner.delete(&format!("{RD}/{path}"))?;
        }
        ensure!(column(&admin.get(RD)?, "name") == ["mine"]);
        Ok(())
    })
}
