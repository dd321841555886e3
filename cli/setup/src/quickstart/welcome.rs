//! The welcome screen of a running quickstart: its components, their locations and three commands to try.

use serde::Serialize;
use stor_api::objects::{AttachmentState, Volume};
use stor_api::size;

use super::cluster::Cluster;
use super::daemon::quoted;
use super::topology::{CLIENT, POOL};
use super::volumes;
use crate::output::table::{Tone, paint};

/// Maximum number of volumes listed. Further volumes are only counted.
const MAX_LISTED_VOLUMES: usize = 10;

/// Summary of the running cluster, for both text and JSON or YAML output.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Summary {
    dir: String,
    env: String,
    urls: Vec<String>,
    /// A link that logs in to the web console once.
    console: String,
    controllers: Vec<String>,
    storage_nodes: Vec<String>,
    diskless_nodes: Vec<String>,
    pool: String,
    volumes: Vec<Volume>,
    /// Whether the cluster was just created, so its volumes hold no data.
    new: bool,
    /// The command that invokes this `storctl` binary.
    #[serde(skip)]
    storctl: String,
}

impl Summary {
    pub(crate) fn of(cluster: &Cluster, volumes: Vec<Volume>, new: bool, console: String) -> Self {
        let names = cluster.satellites().iter().map(|s| s.name.clone());
        let (diskless_nodes, storage_nodes) = names.partition(|name| name == CLIENT);
        Self {
            dir: cluster.layout().dir().display().to_string(),
            env: cluster.layout().env().display().to_string(),
            urls: cluster.urls().to_vec(),
            controllers: cluster.controllers().iter().map(|c| c.name.clone()).collect(),
            storage_nodes,
            diskless_nodes,
            console,
            pool: POOL.to_owned(),
            volumes,
            new,
            storctl: own_name(),
        }
    }
}

/// Returns `storctl` if `PATH` resolves that name to this binary, otherwise the binary's full path.
fn own_name() -> String {
    let Ok(exe) = std::env::current_exe() else {
        return "storctl".to_owned();
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path)
        .map(|dir| dir.join("storctl"))
        .find(|p| p.is_file());
    let is_same_binary = found
        .and_then(|p| p.canonicalize().ok())
        .is_some_and(|p| p == exe);
    if is_same_binary {
        "storctl".to_owned()
    } else {
        quoted(&exe.display().to_string())
    }
}

/// Renders the welcome screen.
pub(crate) fn text(cluster_summary: &Summary) -> String {
    let Summary {
        dir, env, storctl, ..
    } = cluster_summary;
    let title = paint(Tone::Good, "Stor is up.");
    let mut text = format!("{title} It listens on loopback only and stores its data in {dir}\n\n");
    text.push_str(&row(
        "controllers",
        &format!(
            "{}   {}",
            cluster_summary.controllers.join(" "),
            cluster_summary.urls.join(" ")
        ),
    ));
    text.push_str(&row(
        "storage nodes",
        &format!(
            "{}   pool {} on each",
            cluster_summary.storage_nodes.join(" "),
            cluster_summary.pool
        ),
    ));
    text.push_str(&row(
        "client node",
        &format!(
            "{}   attaches volumes, stores no data",
            cluster_summary.diskless_nodes.join(" ")
        ),
    ));
    text.push_str(&row("web console", &cluster_summary.console));
    text.push_str(&row("", "logs in once; `storctl console` prints a new link"));
    text.push_str(&row("environment", env));
    text.push_str(&row("logs", &format!("{dir}/log/NAME.log")));
    text.push('\n');
    for volume in cluster_summary.volumes.iter().take(MAX_LISTED_VOLUMES) {
        text.push_str(&volume_rows(volume));
    }
    if let Some(more) = cluster_summary
        .volumes
        .len()
        .checked_sub(MAX_LISTED_VOLUMES)
        .filter(|more| *more > 0)
    {
        text.extend([format!("  and {more} more volumes: {storctl} volume list\n")]);
    }
    let name = cluster_summary
        .volumes
        .first()
        .map_or("db1", |volume| &volume.name);
    text.extend([format!(
        "\nTry this in another shell:\n\n  . {env}\n\n{first}\n  # kill a storage node (I/O continues), \
         then restart it to trigger a resync\n  kill -9 $(cat {dir}/run/s1.pid); {storctl} status; \
         {dir}/run/s1.start\n\n  # show the volume's replicas and the event log\n  {storctl} volume \
         describe {name}; {storctl} event list\n\nPress Ctrl-C to stop the cluster. Run `quickstart` with \
         the same directory to restart it.\n",
        env = quoted(env),
        dir = quoted(dir),
        first = first_suggestion(cluster_summary),
    )]);
    text
}

/// Formats one line of the list, with aligned values.
fn row(label: &str, value: &str) -> String {
    format!("  {label:<14} {value}\n")
}

/// Formats a volume with its devices and sockets.
fn volume_rows(volume: &Volume) -> String {
    let nodes: Vec<&str> = volume.replicas.iter().map(|r| r.node.as_str()).collect();
    let value = format!("{} on {}", size::format(volume.size_bytes), nodes.join(" "));
    let mut text = row(&format!("volume {}", volume.name), &value);
    for attachment in &volume.attachments {
        let (node, reason) = (&attachment.node, &attachment.reason);
        let value = match (volumes::path(attachment), attachment.state) {
            (Some(path), AttachmentState::Attached) => format!("on {node}: {path}"),
            (Some(path), _) => format!("on {node}: {path}, I/O suspended ({reason})"),
            (None, _) if reason.is_empty() => format!("on {node}: not served yet"),
            (None, _) => format!("on {node}: not served ({reason})"),
        };
        text.push_str(&row("", &value));
    }
    if volume.attachments.is_empty() {
        text.push_str(&row("", "not attached"));
    }
    text
}

/// Returns the first suggested command: use the demo volume of a new cluster, or else create a volume.
/// Existing volumes may hold data, so formatting them is never suggested.
fn first_suggestion(cluster_summary: &Summary) -> String {
    let storctl = &cluster_summary.storctl;
    let attached = cluster_summary
        .volumes
        .iter()
        .flat_map(|volume| &volume.attachments)
        .next();
    match attached.filter(|_| cluster_summary.new) {
        Some(attachment) if !attachment.device.is_empty() => {
            let device = &attachment.device;
            format!("  # create a file system on the volume\n  mkfs.ext4 {device} && mount {device} /mnt\n")
        }
        Some(attachment) if !attachment.nbd_uri.is_empty() => format!(
            "  # access the volume with an NBD client; qemu-img and fio accept the same URI\n  nbdinfo \
             '{}'\n",
            attachment.nbd_uri
        ),
        _ => {
            let taken = |name: &String| cluster_summary.volumes.iter().any(|volume| volume.name == *name);
            let mut names = (1..).map(|number| format!("db{number}"));
            let name = names.find(|name| !taken(name)).unwrap_or_default();
            format!(
                "  # create a volume and attach it on this machine\n  {storctl} volume \
                 create {name} 1Gi && {storctl} volume attach {name} --node {CLIENT}\n"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use stor_api::objects::Counters;

    use super::*;

    /// Builds a volume in the form that the API returns.
    fn volume(name: &str, device: &str, nbd_uri: &str) -> Volume {
        let replica = |id: u32, node: &str| {
            json!({
                "volume": name, "id": id, "node": node, "pool": "sp01", "state": "in-sync", "in_sync": true,
                "reason": "", "allocated_bytes": 0,
            })
        };
        let attachment = json!({
            "volume": name, "node": "k1", "transport": "fuse", "read_only": false, "device": device,
            "nbd_uri": nbd_uri, "epoch": 1, "state": "attached", "reason": "", "counters": Counters::default(),
        });
        let attachments = if device.is_empty() && nbd_uri.is_empty() {
            Vec::new()
        } else {
            vec![attachment]
        };
        serde_json::from_value(json!({
            "name": name, "id": "0191d5b4-0000-7000-8000-000000000001", "size_bytes": 1 << 30, "state": "healthy",
            "reason": "", "epoch": 1, "config": 0, "min_in_sync": 1, "created": "2026-01-01T00:00:00Z", "revision": 1,
            "replicas": [replica(0, "s1"), replica(1, "s2")], "attachments": attachments,
        }))
        .unwrap()
    }

    fn summary(volumes: Vec<Volume>, new: bool) -> Summary {
        let names = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect();
        Summary {
            console: "http://127.0.0.1:3370/ui/login?link=SECRET".into(),
            dir: "/srv/stor-data".into(),
            env: "/srv/stor-data/env".into(),
            urls: names(&[
                "https://127.0.0.1:3370",
                "https://127.0.0.1:3371",
                "https://127.0.0.1:3372",
            ]),
            controllers: names(&["c1", "c2", "c3"]),
            storage_nodes: names(&["s1", "s2", "s3"]),
            diskless_nodes: names(&["k1"]),
            pool: "sp01".into(),
            volumes,
            new,
            storctl: "storctl".into(),
        }
    }

    fn screen(cluster_summary: &Summary) -> String {
        anstream::adapter::strip_str(&text(cluster_summary)).to_string()
    }

    #[test]
    fn welcome_screen_for_new_cluster() {
        let demo = volume("demo", "/dev/stor/demo", "");
        insta::assert_snapshot!(screen(&summary(vec![demo], true)));
    }

    #[test]
    fn welcome_screen_for_existing_cluster() {
        let uri = "nbd+unix:///demo?socket=/srv/stor-data/k1/nbd/demo.sock";
        let mut suspended = volume("web", "/dev/stor/web", "");
        for attachment in &mut suspended.attachments {
            attachment.state = AttachmentState::Suspended;
            attachment.reason = "waits for node s1".into();
        }
        let all = vec![volume("db1", "", ""), volume("demo", "", uri), suspended];
        insta::assert_snapshot!(screen(&summary(all, false)));
    }

    #[test]
    fn first_suggestion_never_formats_an_existing_volume() {
        let socket = volume("demo", "", "nbd+unix:///demo?socket=/s");
        assert!(
            first_suggestion(&summary(vec![socket], true)).contains("nbdinfo 'nbd+unix:///demo?socket=/s'")
        );
        let old = volume("db1", "/dev/stor/db1", "");
        let first = first_suggestion(&summary(vec![old], false));
        assert!(first.contains("create db2") && !first.contains("mkfs"), "{first}");
        assert!(first_suggestion(&summary(Vec::new(), true)).contains("create db1"));
    }
}
