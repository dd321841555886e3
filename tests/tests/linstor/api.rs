//! HTTP client for LINSTOR's API. It checks on every reply what all real clients rely on, and sends each request
//! to the next controller, so every test also shows that a client reads its own writes on any of them.

use std::cell::Cell;
use std::fmt::Display;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use stor_tests::cluster::Cluster;
use stor_tests::{http, wait};

use super::items;

/// The path of the resource definitions.
pub(super) const RD: &str = "/v1/resource-definitions";
/// The path of the resource groups.
pub(super) const RG: &str = "/v1/resource-groups";
/// The error code for a device that is open.
pub(super) const IN_USE: i64 = 997;

pub(super) struct Api<'a> {
    pub(super) cluster: &'a Cluster,
    /// Header lines for every request.
    headers: String,
    requests: Cell<usize>,
}

#[derive(Debug)]
pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) headers: String,
    pub(super) body: Value,
}

impl Reply {
    /// The code of the first entry whose two kind bits are `kind`.
    fn code(&self, kind: i64) -> Option<i64> {
        let mut codes = items(&self.body)
            .iter()
            .filter_map(|entry| entry["ret_code"].as_i64());
        codes
            .find(|code| (code >> 62) & 3 == kind)
            .map(|code| code & 0x7fff)
    }

    pub(super) fn error(&self) -> Option<i64> {
        self.code(3)
    }

    pub(super) fn warning(&self) -> Option<i64> {
        self.code(2)
    }
}

impl<'a> Api<'a> {
    pub(super) fn with_headers(cluster: &'a Cluster, headers: &[&str]) -> Self {
        Self {
            cluster,
            headers: headers.iter().flat_map(|line| [line, "\r\n"]).collect(),
            requests: Cell::new(0),
        }
    }

    /// A client with the token that the `storctl` command `create` prints.
    pub(super) fn with_token(cluster: &'a Cluster, create: &str) -> anyhow::Result<Self> {
        let header = format!("Authorization: Bearer {}", cluster.storctl_line(create)?.trim());
        Ok(Self::with_headers(cluster, &[&header]))
    }

    pub(super) fn admin(cluster: &'a Cluster) -> anyhow::Result<Self> {
        Self::with_token(cluster, "token create linstor --role admin")
    }

    /// A client without a token, whose network is mapped to the token `mapped` with the role operator.
    pub(super) fn mapped(cluster: &'a Cluster) -> anyhow::Result<Self> {
        cluster.storctl_line("token create mapped --role operator --network 127.0.0.0/8")?;
        Ok(Self::with_headers(cluster, &[]))
    }

    /// Sends `request`, which is a method and a path, without looking at the response.
    pub(super) fn raw(&self, request: &str, body: impl Display) -> anyhow::Result<http::Response> {
        let (method, path) = request.split_once(' ').context("no method")?;
        let controllers = self.cluster.controllers();
        let number = self.requests.replace(self.requests.get() + 1);
        let port = self.cluster.port(controllers[number % controllers.len()])?;
        http::request_to_port(wait::LONG, port, method, path, &self.headers, &body.to_string())
    }

    /// Sends a request. The reply must be JSON without a null, and report an error exactly if its status does.
    pub(super) fn send(&self, request: &str, body: impl Display) -> anyhow::Result<Reply> {
        let response = self.raw(request, body)?;
        let context = format!("{request}: {response:?}");
        ensure!(
            response.headers.contains("content-type: application/json"),
            "{context}"
        );
        let reply = Reply {
            body: serde_json::from_str(&response.body).with_context(|| context.clone())?,
            status: response.status,
            headers: response.headers,
        };
        ensure!(!has_null(&reply.body), "a null in {context}");
        ensure!(reply.error().is_some() == (reply.status >= 400), "{context}");
        for entry in items(&reply.body)
            .iter()
            .filter(|entry| entry.get("ret_code").is_some())
        {
            // golinstor cannot decode an unsigned code.
            ensure!(entry["ret_code"].is_i64(), "{context}");
            ensure!(
                entry["message"].as_str().is_some_and(|text| !text.is_empty()),
                "{context}"
            );
        }
        Ok(reply)
    }

    /// Sends a request that must get exactly this status.
    pub(super) fn call(&self, status: u16, request: &str, body: impl Display) -> anyhow::Result<Value> {
        let reply = self.send(request, body)?;
        ensure!(
            reply.status == status,
            "{request}: expected {status}, got {} {}",
            reply.status,
            reply.body
        );
        Ok(reply.body)
    }

    pub(super) fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.call(200, &format!("GET {path}"), "")
    }

    /// Deletes an object that must exist.
    pub(super) fn delete(&self, path: &str) -> anyhow::Result<()> {
        let reply = self.send(&format!("DELETE {path}"), "")?;
        ensure!(
            reply.status == 200 && reply.warning() != Some(3000),
            "DELETE {path}: {reply:?}"
        );
        Ok(())
    }

    /// Sends a request that must fail with this code, and with the status that LINSTOR derives from it.
    pub(super) fn fails(&self, code: i64, request: &str, body: impl Display) -> anyhow::Result<()> {
        let reply = self.send(request, body)?;
        let status = if (300..400).contains(&code) { 404 } else { 500 };
        ensure!(
            (reply.status, reply.error()) == (status, Some(code)),
            "{request}: expected {status} with code {code}, got {:?} in {reply:?}",
            reply.error()
        );
        Ok(())
    }

    /// Creates a resource definition of 8 MiB and its replicas.
    pub(super) fn spawn(&self, group: &str, name: &str) -> anyhow::Result<Value> {
        let body = json!({"resource_definition_name": name, "volume_sizes": [8192]});
        self.call(201, &format!("POST {RG}/{group}/spawn"), body)
    }

    /// The resources of a definition. As in the clients, the name must match exactly.
    pub(super) fn resources(&self, name: &str) -> anyhow::Result<Vec<Value>> {
        let all = self.get("/v1/view/resources?cached=true&limit=0&offset=0")?;
        Ok(items(&all)
            .iter()
            .filter(|resource| resource["name"] == name)
            .cloned()
            .collect())
    }

    pub(super) fn resource(&self, name: &str, node: &str) -> anyhow::Result<Option<Value>> {
        Ok(self
            .resources(name)?
            .into_iter()
            .find(|resource| resource["node_name"] == node))
    }

    /// The sorted nodes whose resource of a definition satisfies `filter`.
    pub(super) fn nodes(&self, name: &str, filter: impl Fn(&Value) -> bool) -> anyhow::Result<Vec<String>> {
        let resources = self.resources(name)?.into_iter().filter(filter).collect();
        Ok(super::column(&resources, "node_name"))
    }

    /// Waits until the device of a definition is reported as open on exactly these nodes.
    pub(super) fn wait_in_use(&self, name: &str, expected: &[&str]) -> anyhow::Result<()> {
        wait::that(wait::LONG, &format!("{name} is in use on {expected:?}"), || {
            let nodes = self.nodes(name, is_in_use)?;
            Ok(if nodes == expected {
                Ok(())
            } else {
                Err(format!("{nodes:?}"))
            })
        })
    }
}

pub(super) fn has_flag(object: &Value, flag: &str) -> bool {
    items(&object["flags"]).iter().any(|found| found == flag)
}

pub(super) fn is_diskful(resource: &Value) -> bool {
    !has_flag(resource, "DISKLESS") && !has_flag(resource, "DELETE")
}

pub(super) fn is_in_use(resource: &Value) -> bool {
    resource["state"]["in_use"] == true
}

fn has_null(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.iter().any(has_null),
        Value::Object(fields) => fields.values().any(has_null),
        _ => false,
    }
}
