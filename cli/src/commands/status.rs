//! `storctl status`: a one-screen cluster summary, modelled on `ceph -s`. Health comes first, and each failed
//! check is shown with its remedy.

pub(crate) mod check;

use stor_api::kubernetes::label;
use stor_api::objects::{Check, ControllerRole, Health, Severity, Status};
use stor_api::size;
use stor_input::text::printable;

use crate::context::Context;
use crate::error::Failure;
use crate::output::table::{Tone, paint};

/// Runs `storctl status`.
pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    context.out.object(&context.client.status().await?, render)
}

/// Width of the label column.
const LABEL_WIDTH: usize = 13;

fn render(status: &Status) -> String {
    let name = status.cluster_name.as_deref();
    let mut text = String::new();
    section(&mut text, "cluster");
    match name {
        Some(name) => line(&mut text, "name", name),
        None if is_of_tenant(status) => {}
        None => line(
            &mut text,
            "name",
            "none; set one with `storctl cluster rename NAME`",
        ),
    }
    line(&mut text, "id", &status.cluster_id);
    line(&mut text, "version", &status.version);
    let health = match status.health {
        Health::Ok => paint(Tone::Good, "HEALTH_OK"),
        Health::Warn => paint(Tone::Warn, "HEALTH_WARN"),
        Health::Err => paint(Tone::Bad, "HEALTH_ERR"),
    };
    line(&mut text, "health", &health);
    for check in &status.checks {
        health_check(&mut text, check, status);
    }

    if !is_of_tenant(status) {
        services(&mut text, status);
    }

    section(&mut text, "data");
    if status.pools.is_empty() && !is_of_tenant(status) {
        line(
            &mut text,
            "pools",
            "none; create one with `storctl pool create NAME --node NODE --dir PATH`",
        );
    }
    for (index, pool) in status.pools.iter().enumerate() {
        let label = if index == 0 { "pools" } else { "" };
        let mut nodes = count(pool.nodes, "node");
        if (1..pool.nodes).contains(&pool.filesystems) {
            nodes = format!("{nodes} on {}", count(pool.filesystems, "file system"));
        }
        let space = if pool.capacity_bytes == 0 {
            "space not reported yet".to_owned()
        } else {
            format!(
                "{} of {} free",
                size::format(pool.free_bytes),
                size::format(pool.capacity_bytes)
            )
        };
        line(&mut text, label, &format!("{}: {nodes}, {space}", pool.name));
    }
    line(&mut text, "volumes", &volumes(status));

    if !status.work.is_empty() {
        section(&mut text, "operations");
        for work in &status.work {
            text.extend([format!("    {work}\n")]);
        }
    }
    text
}

/// A tenant's status covers only its volumes.
fn is_of_tenant(status: &Status) -> bool {
    status.controllers.is_empty()
}

fn services(text: &mut String, status: &Status) {
    section(text, "services");
    line(text, "controllers", &controllers(status));
    let nodes = &status.nodes;
    line(text, "storage", &online(nodes.storage_online, nodes.storage));
    line(text, "diskless", &online(nodes.diskless_online, nodes.diskless));
}

fn count(number: u64, thing: &str) -> String {
    let s = if number == 1 { "" } else { "s" };
    format!("{number} {thing}{s}")
}

fn section(text: &mut String, title: &str) {
    if !text.is_empty() {
        text.push('\n');
    }
    text.extend([format!("  {title}:\n")]);
}

fn line(text: &mut String, label: &str, value: &str) {
    let label = if label.is_empty() {
        String::new()
    } else {
        format!("{label}:")
    };
    text.extend([format!("    {label:<LABEL_WIDTH$}{value}\n")]);
}

fn health_check(text: &mut String, check: &Check, status: &Status) {
    let tone = match check.severity {
        Severity::Info => Tone::Faint,
        Severity::Warning => Tone::Warn,
        Severity::Error => Tone::Bad,
    };
    let pad = " ".repeat(4 + LABEL_WIDTH);
    text.extend([format!(
        "{pad}{} {}\n",
        paint(tone, &check.code),
        printable(&check.message)
    )]);
    let total = check.objects.len();
    if total > 0 {
        let mut listed = check
            .objects
            .iter()
            .take(6)
            .map(|object| label(object, status.claim_of(object)))
            .collect::<Vec<_>>()
            .join(", ");
        if total > 6 {
            listed = format!("{listed} and {} more", total - 6);
        }
        text.extend([format!("{pad}  {listed}\n")]);
    }
    if !check.remedy.is_empty() {
        text.extend([format!("{pad}  help: {}\n", check.remedy)]);
    }
}

fn online(online: u64, total: u64) -> String {
    if total == 0 {
        return "none".to_owned();
    }
    let nodes = if total == 1 { "node" } else { "nodes" };
    let tone = if online == total { Tone::Good } else { Tone::Bad };
    paint(tone, &format!("{online} of {total} {nodes} online"))
}

fn controllers(status: &Status) -> String {
    let all = &status.controllers;
    let up = all.iter().filter(|c| c.online).count();
    let tone = if up == all.len() { Tone::Good } else { Tone::Bad };
    let named: Vec<String> = all
        .iter()
        .map(|c| match (c.online, c.role) {
            (false, _) => format!("{} (offline)", c.name),
            (true, ControllerRole::Follower) => c.name.clone(),
            (true, other) => format!("{} ({})", c.name, stor_api::objects::word(&other)),
        })
        .collect();
    format!(
        "{}: {}",
        paint(tone, &format!("{up} of {} online", all.len())),
        named.join(", ")
    )
}

fn volumes(status: &Status) -> String {
    let all: u64 = status.volumes.values().sum();
    if all == 0 {
        return "none".to_owned();
    }
    let each: Vec<String> = status
        .volumes
        .iter()
        .filter(|(_, count)| **count > 0)
        .map(|(state, count)| {
            let tone = match state.as_str() {
                "healthy" => Tone::Good,
                "failed" | "suspended" => Tone::Bad,
                _ => Tone::Warn,
            };
            paint(tone, &format!("{count} {state}"))
        })
        .collect();
    format!("{all}: {}", each.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use stor_api::objects::{Controller, StatusNodes, StatusPool};

    fn status() -> Status {
        let controller = |name: &str, role, online| Controller {
            name: name.into(),
            id: 1,
            api_address: "https://127.0.0.1:3370".into(),
            peer_address: "https://127.0.0.1:3400".into(),
            role,
            online,
            refusal: None,
            lag: None,
        };
        Status {
            claims: std::collections::BTreeMap::new(),
            cluster_name: Some("berlin".into()),
            cluster_id: "0191d5b4-0000-7000-8000-00000000abcd".into(),
            version: "0.1.0".into(),
            health: Health::Ok,
            checks: Vec::new(),
            controllers: vec![
                controller("c1", ControllerRole::Leader, true),
                controller("c2", ControllerRole::Follower, true),
                controller("c3", ControllerRole::Follower, true),
            ],
            nodes: StatusNodes {
                storage_online: 3,
                storage: 3,
                diskless_online: 1,
                diskless: 1,
            },
            pools: vec![StatusPool {
                name: "sp01".into(),
                nodes: 3,
                filesystems: 2,
                capacity_bytes: 300 << 30,
                free_bytes: 200 << 30,
            }],
            volumes: [("healthy".to_owned(), 2)].into(),
            work: Vec::new(),
        }
    }

    fn plain(status: &Status) -> String {
        anstream::adapter::strip_str(&render(status)).to_string()
    }

    #[test]
    fn healthy_cluster_output() {
        insta::assert_snapshot!(plain(&status()));
    }

    #[test]
    fn unhealthy_cluster_output_lists_checks_and_remedies() {
        let mut status = status();
        status.health = Health::Err;
        let check = |code: &str, severity, message: &str, objects: &[&str], remedy: &str| Check {
            code: code.into(),
            severity,
            message: message.into(),
            objects: objects.iter().map(|o| (*o).to_owned()).collect(),
            remedy: remedy.into(),
        };
        let many: Vec<String> = (1..=9).map(|i| format!("volume/db{i}")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        status.checks = vec![
            check(
                "NODE_OFFLINE",
                Severity::Error,
                "node s1 is not connected",
                &["node/s1"],
                "start its satellite",
            ),
            check(
                "VOLUME_DEGRADED",
                Severity::Warning,
                "9 volumes have a replica that is not in sync",
                &many,
                "",
            ),
        ];
        status.controllers[2].online = false;
        status.nodes.storage_online = 2;
        status.volumes = [
            ("degraded".to_owned(), 9),
            ("healthy".to_owned(), 1),
            ("suspended".to_owned(), 1),
        ]
        .into();
        status.work = vec!["resync of db1 to s1: 40 %, 90.0 MiB left".into()];
        insta::assert_snapshot!(plain(&status));
    }

    #[test]
    fn empty_cluster_output() {
        let mut status = status();
        status.pools.clear();
        status.volumes.clear();
        status.nodes = StatusNodes::default();
        insta::assert_snapshot!(plain(&status));
    }
}
