//! What a quickstart says when its cluster is up: what there is, where it is, and three things to try.

use serde::Serialize;
use stor_api::objects::{AttachmentState, Volume};
use stor_api::size;

use super::cluster::Cluster;
use super::topology::{CLIENT, POOL};
use super::volumes;
use crate::output::table::Tone;

/// Volumes that are shown; of more it is said how many there are.
const SHOWN: usize = 10;

/// What was made, for people and programs.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Made {
    dir: String,
    env: String,
    urls: Vec<String>,
    controllers: Vec<String>,
    storage_nodes: Vec<String>,
    diskless_nodes: Vec<String>,
    pool: String,
    volumes: Vec<Volume>,
    /// The cluster was made just now: nothing is on its volumes.
    new: bool,
    /// How to call this storctl.
    #[serde(skip)]
    storctl: String,
}

impl Made {
    pub(crate) fn of(cluster: &Cluster, volumes: Vec<Volume>, new: bool) -> Self {
        let names = cluster.satellites().iter().map(|s| s.name.clone());
        let (diskless_nodes, storage_nodes) = names.partition(|name| name == CLIENT);
        Self {
            dir: cluster.place().dir().display().to_string(),
            env: cluster.place().env().display().to_string(),
            urls: cluster.urls().to_vec(),
            controllers: cluster.controllers().iter().map(|c| c.name.clone()).collect(),
            storage_nodes,
            diskless_nodes,
            pool: POOL.to_owned(),
            volumes,
            new,
            storctl: own_name(),
        }
    }
}

/// `storctl` when a shell finds this very program under that name, its path otherwise.
fn own_name() -> String {
    let Ok(me) = std::env::current_exe() else {
        return "storctl".to_owned();
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path)
        .map(|dir| dir.join("storctl"))
        .find(|p| p.is_file());
    let is_me = found.and_then(|p| p.canonicalize().ok()).is_some_and(|p| p == me);
    if is_me {
        "storctl".to_owned()
    } else {
        me.display().to_string()
    }
}

/// The screen.
pub(crate) fn text(made: &Made) -> String {
    let Made {
        dir, env, storctl, ..
    } = made;
    let title = Tone::Good.paint("Stor is up.");
    let mut text = format!("{title} Everything is on loopback and in {dir}\n\n");
    text.push_str(&row(
        "controllers",
        &format!("{}   {}", made.controllers.join(" "), made.urls.join(" ")),
    ));
    text.push_str(&row(
        "storage nodes",
        &format!("{}   pool {} on each", made.storage_nodes.join(" "), made.pool),
    ));
    text.push_str(&row(
        "client node",
        &format!(
            "{}   attaches volumes, stores nothing",
            made.diskless_nodes.join(" ")
        ),
    ));
    text.push_str(&row("environment", env));
    text.push_str(&row("logs", &format!("{dir}/log/NAME.log")));
    text.push('\n');
    for volume in made.volumes.iter().take(SHOWN) {
        text.push_str(&listed(volume));
    }
    if let Some(more) = made.volumes.len().checked_sub(SHOWN).filter(|more| *more > 0) {
        text.extend([format!("  and {more} more volumes: {storctl} volume list\n")]);
    }
    let name = made.volumes.first().map_or("db1", |volume| &volume.name);
    text.extend([format!(
        "\nTry, in another shell:\n\n\
         \x20 . {env}\n\n\
         {first}\n\
         \x20 # kill a storage node; I/O goes on; start it again and see what is copied\n\
         \x20 kill -9 $(cat {dir}/run/s1.pid); {storctl} status; {dir}/run/s1.start\n\n\
         \x20 # where everything is, and what happened\n\
         \x20 {storctl} volume describe {name}; {storctl} event list\n\n\
         Ctrl-C stops the cluster; the next `quickstart` in this directory goes on with it.\n",
        first = first_try(made),
    )]);
    text
}

/// A line of the list; the values are aligned.
fn row(label: &str, value: &str) -> String {
    format!("  {label:<14} {value}\n")
}

/// A volume, and where its devices and sockets are.
fn listed(volume: &Volume) -> String {
    let copies: Vec<&str> = volume.replicas.iter().map(|r| r.node.as_str()).collect();
    let value = format!("{} on {}", size::format(volume.size_bytes), copies.join(" "));
    let mut text = row(&format!("volume {}", volume.name), &value);
    for attachment in &volume.attachments {
        let (node, reason) = (&attachment.node, &attachment.reason);
        let value = match (volumes::path(attachment), attachment.state) {
            (Some(path), AttachmentState::Attached) => format!("on {node}: {path}"),
            (Some(path), _) => format!("on {node}: {path}, I/O waits ({reason})"),
            (None, _) if reason.is_empty() => format!("on {node}: not served yet"),
            (None, _) => format!("on {node}: not served ({reason})"),
        };
        text.push_str(&row("", &value));
    }
    if volume.attachments.is_empty() {
        text.push_str(&row("", "attached nowhere"));
    }
    text
}

/// What to do with a volume: use the new one, else make one. What has been there may hold something.
fn first_try(made: &Made) -> String {
    let storctl = &made.storctl;
    let attached = made.volumes.iter().flat_map(|volume| &volume.attachments).next();
    match attached.filter(|_| made.new) {
        Some(attachment) if !attachment.device.is_empty() => {
            let device = &attachment.device;
            format!(
                "\x20 # a file system on the volume\n\
                 \x20 mkfs.ext4 {device} && mount {device} /mnt\n"
            )
        }
        Some(attachment) if !attachment.nbd_uri.is_empty() => format!(
            "\x20 # the volume for an NBD client; qemu-img and fio take the same address\n\
             \x20 nbdinfo '{}'\n",
            attachment.nbd_uri
        ),
        _ => {
            let taken = |name: &String| made.volumes.iter().any(|volume| volume.name == *name);
            let mut names = (1..).map(|number| format!("db{number}"));
            let name = names.find(|name| !taken(name)).unwrap_or_default();
            format!(
                "\x20 # a volume with two copies, as a device on this machine\n\
                 \x20 {storctl} volume create {name} 1Gi && {storctl} volume attach {name} --node {CLIENT}\n"
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use stor_api::objects::Counters;

    use super::*;

    /// As the API gives it.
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

    fn made(volumes: Vec<Volume>, new: bool) -> Made {
        let names = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect();
        Made {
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

    fn screen(made: &Made) -> String {
        anstream::adapter::strip_str(&text(made)).to_string()
    }

    #[test]
    fn the_screen() {
        let demo = volume("demo", "/dev/stor/demo", "");
        insta::assert_snapshot!(screen(&made(vec![demo], true)));
    }

    #[test]
    fn the_screen_of_a_cluster_that_was_there() {
        let uri = "nbd+unix:///demo?socket=/srv/stor-data/k1/nbd/demo.sock";
        let mut waits = volume("web", "/dev/stor/web", "");
        for attachment in &mut waits.attachments {
            attachment.state = AttachmentState::Suspended;
            attachment.reason = "waits for node s1".into();
        }
        let all = vec![volume("db1", "", ""), volume("demo", "", uri), waits];
        insta::assert_snapshot!(screen(&made(all, false)));
    }

    #[test]
    fn what_to_try_first() {
        let socket = volume("demo", "", "nbd+unix:///demo?socket=/s");
        assert!(first_try(&made(vec![socket], true)).contains("nbdinfo 'nbd+unix:///demo?socket=/s'"));
        let old = volume("db1", "/dev/stor/db1", "");
        let first = first_try(&made(vec![old], false));
        assert!(first.contains("create db2") && !first.contains("mkfs"), "{first}");
        assert!(first_try(&made(Vec::new(), true)).contains("create db1"));
    }
}
