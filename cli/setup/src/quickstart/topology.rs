//! Topology of a quickstart: its daemons and their command-line arguments.

use std::collections::btree_map::Entry;
use std::path::{Path, PathBuf};

use super::daemon::Daemon;
use super::directory::{ControllerPorts, Layout, Record};
use super::ports::{Ports, is_free};
use crate::error::{Exit, Failure};

const DEFAULT_CONTROLLERS: u8 = 3;
/// Name of the diskless node.
pub(crate) const CLIENT: &str = "k1";
/// Name of the pool on every storage node.
pub(crate) const POOL: &str = "sp01";
const DEFAULT_NODES: u8 = 3;

/// Paths of the daemon binaries, which are in the same directory as `storctl`.
#[derive(Clone, Debug)]
pub(crate) struct Programs {
    controller: PathBuf,
    satellite: PathBuf,
}

impl Programs {
    /// Locates the daemon binaries.
    pub(crate) fn find() -> Result<Self, Failure> {
        let exe = std::env::current_exe().map_err(|e| {
            Failure::failed("cannot determine the path of storctl, which is needed to find the daemons")
                .detail(e.to_string())
        })?;
        let bin_dir = exe.parent().unwrap_or(Path::new("/"));
        let find = |name: &str| {
            let path = bin_dir.join(name);
            if path.is_file() {
                return Ok(path);
            }
            Err(Failure::failed(format!("{name} not found"))
                .detail(format!(
                    "quickstart expects the daemons in the same directory as storctl: {}",
                    bin_dir.display()
                ))
                .help("build them with `cargo build --workspace`, or install them in that directory"))
        };
        Ok(Self {
            controller: find("stor-controller")?,
            satellite: find("stor-satellite")?,
        })
    }
}

/// The requested cluster size. Omitted values come from the existing cluster, or from the defaults for a new
/// one.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct Size {
    /// Number of storage nodes [default: 3, or the number in the existing cluster]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: Option<u8>,
    /// Number of controllers [default: 3, or the number in the existing cluster]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=5))]
    controllers: Option<u8>,
}

/// Returns the record for a new cluster, or the existing record extended with the missing nodes.
pub(crate) fn complete(record: Option<Record>, size: Size) -> Result<Record, Failure> {
    let mut record = record.unwrap_or_default();
    let existing_controllers = record.controllers.len();
    let controllers = match size.controllers.map(usize::from) {
        Some(controllers) if existing_controllers > 0 && existing_controllers != controllers => {
            return Err(Failure::new(
                Exit::Conflict,
                format!("this cluster was created with {existing_controllers} controllers and cannot be changed to \
                     {controllers}"),
            )
            .help("omit --controllers, or specify another directory with --dir"));
        }
        Some(controllers) => controllers,
        None if existing_controllers > 0 => existing_controllers,
        None => usize::from(DEFAULT_CONTROLLERS),
    };
    let existing_nodes = record.satellites.values().filter(|port| port.is_some()).count();
    let wanted = match size.nodes {
        Some(nodes) => usize::from(nodes),
        None if existing_nodes > 0 => existing_nodes,
        None => usize::from(DEFAULT_NODES),
    };
    if wanted < existing_nodes {
        return Err(Failure::new(
            Exit::Conflict,
            format!("this cluster has {existing_nodes} storage nodes and cannot be reduced to {wanted}"),
        )
        .help("omit --nodes, or specify another directory with --dir"));
    }
    let inner = record.controllers.values().flat_map(|c| [c.api, c.peer]);
    let mut ports = Ports::without(
        inner
            .chain(record.satellites.values().flatten().copied())
            .collect::<Vec<_>>(),
    );
    for number in 1..=controllers {
        if let Entry::Vacant(new) = record.controllers.entry(format!("c{number}")) {
            new.insert(ControllerPorts {
                api: ports.api()?,
                peer: ports.internal()?,
            });
        }
    }
    for number in 1..=wanted {
        if let Entry::Vacant(new) = record.satellites.entry(format!("s{number}")) {
            new.insert(Some(ports.internal()?));
        }
    }
    record.satellites.entry(CLIENT.to_owned()).or_insert(None);
    Ok(record)
}

/// Assigns new ports to satellites whose ports another process has taken. Call this only if the whole cluster
/// is stopped: satellites report their address at startup, but running engines would not find the new ports.
pub(crate) fn reassign_taken_ports(record: &mut Record) -> Result<(), Failure> {
    let controllers = record.controllers.values().flat_map(|c| [c.api, c.peer]);
    let satellites = record.satellites.values().flatten().copied();
    let mut ports = Ports::without(controllers.chain(satellites).collect::<Vec<_>>());
    for port in record.satellites.values_mut().flatten() {
        if !is_free(*port) {
            *port = ports.internal()?;
        }
    }
    Ok(())
}

/// Returns the controller daemons, sorted by name.
pub(crate) fn controllers(layout: &Layout, programs: &Programs, record: &Record) -> Vec<Daemon> {
    let daemon = |(name, ports): (&String, &ControllerPorts)| {
        let arguments = words(&["run", "--dir", &layout.daemon_dir(name).display().to_string()]);
        let listens = vec![ports.api, ports.peer];
        Daemon::new(
            layout,
            name,
            "controller",
            programs.controller.clone(),
            arguments,
            listens,
        )
    };
    record.controllers.iter().map(daemon).collect()
}

/// Returns the arguments for each controller's first start. The first controller creates the cluster and the
/// others join it.
pub(crate) fn initial_arguments(layout: &Layout, record: &Record) -> Vec<Vec<String>> {
    let mut seed: Option<String> = None;
    let mut all = Vec::new();
    for (name, ports) in &record.controllers {
        let (peer, api) = (
            format!("127.0.0.1:{}", ports.peer),
            format!("127.0.0.1:{}", ports.api),
        );
        let dir = layout.daemon_dir(name).display().to_string();
        let verb = if seed.is_some() { "join" } else { "init" };
        let mut first = words(&[
            verb,
            "--run",
            "--dir",
            &dir,
            "--name",
            name,
            "--peer-listen",
            &peer,
            "--api-listen",
            &api,
        ]);
        match &seed {
            Some(seed) => first.extend(words(&[
                "--seed",
                seed,
                "--join-token-file",
                &layout.token(name).display().to_string(),
            ])),
            None => seed = Some(format!("https://{peer}")),
        }
        all.push(first);
    }
    all
}

/// Whether the controller in `dir` is initialized and only needs `run`. A controller with unparsable settings
/// also counts as initialized, so that it reports the error itself.
pub(crate) fn is_set_up(dir: &Path) -> bool {
    let Ok(text) = std::fs::read(dir.join("controller.json")) else {
        return false;
    };
    let settings: Result<serde_json::Value, _> = serde_json::from_slice(&text);
    settings.map_or(true, |s| {
        s.get("complete").and_then(serde_json::Value::as_bool) != Some(false)
    })
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

/// Returns the satellite daemons, with the diskless one last.
pub(crate) fn satellites(layout: &Layout, programs: &Programs, record: &Record) -> Vec<Daemon> {
    let (mut storage, mut diskless) = (Vec::new(), Vec::new());
    for (name, port) in &record.satellites {
        let mut arguments = words(&[
            "run",
            "--node",
            name,
            "--state-dir",
            &layout.daemon_dir(name).display().to_string(),
            "--join-token-file",
            &layout.token(name).display().to_string(),
        ]);
        for controller in record.controllers.values() {
            arguments.extend([
                "--controller".to_owned(),
                format!("https://127.0.0.1:{}", controller.peer),
            ]);
        }
        if let Some(port) = port {
            arguments.extend(["--data-listen".to_owned(), format!("127.0.0.1:{port}")]);
        }
        // The client node uses the default `/dev/stor`, which requires root.
        if port.is_some() || !rustix::process::geteuid().is_root() {
            arguments.extend([
                "--device-dir".to_owned(),
                layout.devices(name).display().to_string(),
            ]);
        }
        let listens: Vec<u16> = port.iter().copied().collect();
        let daemon = Daemon::new(
            layout,
            name,
            "satellite",
            programs.satellite.clone(),
            arguments,
            listens,
        );
        if port.is_some() {
            storage.push(daemon);
        } else {
            diskless.push(daemon);
        }
    }
    storage.append(&mut diskless);
    storage
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(count: u8) -> Size {
        Size {
            nodes: Some(count),
            ..Size::default()
        }
    }

    #[test]
    fn new_cluster_has_default_names_and_unique_ports() {
        let record = complete(None, Size::default()).unwrap();
        assert_eq!(record.controllers.keys().collect::<Vec<_>>(), ["c1", "c2", "c3"]);
        assert_eq!(
            record.satellites.keys().collect::<Vec<_>>(),
            ["k1", "s1", "s2", "s3"]
        );
        assert_eq!(record.satellites[CLIENT], None);
        let mut ports: Vec<u16> = record
            .controllers
            .values()
            .flat_map(|c| [c.api, c.peer])
            .collect();
        ports.extend(record.satellites.values().flatten());
        let count = ports.len();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), count);
    }

    #[test]
    fn restart_keeps_the_cluster_and_can_add_nodes() {
        let first = complete(None, nodes(2)).unwrap();
        assert_eq!(complete(Some(first.clone()), Size::default()).unwrap(), first);
        let more = complete(Some(first.clone()), nodes(4)).unwrap();
        assert_eq!(more.controllers, first.controllers);
        assert_eq!(more.satellites["s1"], first.satellites["s1"]);
        assert!(more.satellites.contains_key("s4"));
        assert_eq!(complete(Some(first), nodes(1)).unwrap_err().exit, Exit::Conflict);
    }

    #[test]
    fn controller_count_cannot_change() {
        let controllers = |count| Size {
            controllers: Some(count),
            ..Size::default()
        };
        let one = complete(None, controllers(1)).unwrap();
        assert_eq!(one.controllers.keys().collect::<Vec<_>>(), ["c1"]);
        assert_eq!(complete(Some(one.clone()), Size::default()).unwrap(), one);
        assert_eq!(complete(Some(one.clone()), controllers(1)).unwrap(), one);
        assert_eq!(
            complete(Some(one), controllers(3)).unwrap_err().exit,
            Exit::Conflict
        );
    }

    #[test]
    fn satellite_gets_a_new_port_if_its_port_is_taken() {
        let mut record = complete(None, Size::default()).unwrap();
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        record.satellites.insert("s1".into(), Some(port));
        let before = record.clone();
        reassign_taken_ports(&mut record).unwrap();
        assert_ne!(record.satellites["s1"], Some(port));
        assert_eq!(record.satellites[CLIENT], None);
        assert_eq!(record.controllers, before.controllers);
    }

    #[test]
    fn satellites_list_all_controllers_and_only_joiners_get_a_seed() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::acquire(dir.path()).unwrap();
        let programs = Programs {
            controller: "/bin/c".into(),
            satellite: "/bin/s".into(),
        };
        let record = complete(None, Size::default()).unwrap();
        let first = initial_arguments(&layout, &record);
        let seed = format!("https://127.0.0.1:{}", record.controllers["c1"].peer);
        assert_eq!(
            first.iter().map(|w| w[0].as_str()).collect::<Vec<_>>(),
            ["init", "join", "join"]
        );
        assert_eq!(
            first.iter().map(|w| w.contains(&seed)).collect::<Vec<_>>(),
            [false, true, true]
        );
        for controller in controllers(&layout, &programs, &record) {
            assert_eq!(controller.arguments[..2], ["run", "--dir"]);
        }
        let satellites = satellites(&layout, &programs, &record);
        assert_eq!(
            satellites.iter().map(|s| s.name.as_str()).collect::<Vec<_>>(),
            ["s1", "s2", "s3", "k1"]
        );
        for satellite in &satellites {
            assert_eq!(
                satellite
                    .arguments
                    .iter()
                    .filter(|a| *a == "--controller")
                    .count(),
                3
            );
        }
        assert!(!satellites[3].arguments.contains(&"--data-listen".to_owned()));
    }

    #[test]
    fn controller_is_initialized_unless_its_settings_are_incomplete() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!is_set_up(dir.path()));
        for (text, set_up) in [
            (r#"{"complete":false}"#, false),
            (r#"{"complete":true}"#, true),
            ("{", true),
        ] {
            std::fs::write(dir.path().join("controller.json"), text).unwrap();
            assert_eq!(is_set_up(dir.path()), set_up, "{text}");
        }
    }
}
