//! The layout rules of CONTRIBUTING.md: dependencies between folders and between modules point one way.
//! Also checks the test names in the configuration of the tiers.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const PROGRAM_FOLDERS: [&str; 4] = ["cli", "controller", "csi-bridge", "satellite"];

type Graph = BTreeMap<String, BTreeSet<String>>;

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

fn manifest(folder: &str) -> toml::Table {
    fs::read_to_string(root().join(folder).join("Cargo.toml"))
        .unwrap()
        .parse()
        .unwrap()
}

fn top_folder(path: &str) -> &str {
    path.split('/').next().unwrap()
}

/// The folder of each crate that others can depend on, by its name.
fn crate_folders() -> BTreeMap<String, String> {
    let workspace = manifest(".");
    let dependencies = workspace["workspace"]["dependencies"].as_table().unwrap();
    let folder = |spec: &toml::Value| Some(spec.get("path")?.as_str()?.to_owned());
    dependencies
        .iter()
        .filter_map(|(name, spec)| Some((name.clone(), folder(spec)?)))
        .collect()
}

/// The folders of the crates that make up the product binaries.
fn product_folders() -> BTreeSet<String> {
    let all = crate_folders()
        .into_values()
        .chain(PROGRAM_FOLDERS.map(String::from));
    all.filter(|folder| top_folder(folder) != "tests").collect()
}

#[test]
fn no_crate_depends_on_another_programs_folder() {
    let folders = crate_folders();
    for from in product_folders() {
        let manifest = manifest(&from);
        let dependencies = manifest.get("dependencies").and_then(toml::Value::as_table);
        for to in dependencies
            .into_iter()
            .flatten()
            .filter_map(|(name, _)| folders.get(name))
        {
            assert!(
                ["libs", "proto", top_folder(&from)].contains(&top_folder(to)),
                "{from} depends on {to}: move the shared code to libs/"
            );
        }
    }
}

/// The generic code of these libraries is compiled in the crate that uses it, and is slow to optimise.
#[test]
fn optimised_satellite_crates_use_no_control_path_library() {
    let (workspace, folders) = (manifest("."), crate_folders());
    let overrides = workspace["profile"]["release"]["package"].as_table().unwrap();
    let optimised: Vec<_> = overrides
        .keys()
        .filter(|name| name.starts_with("stor-satellite"))
        .collect();
    assert_ne!(optimised.len(), 0);
    for name in optimised {
        let dependencies = &manifest(&folders[name])["dependencies"];
        for library in [
            "clap",
            "serde",
            "serde_json",
            "stor-backup",
            "stor-proto",
            "tokio",
            "tonic",
        ] {
            assert!(
                dependencies.get(library).is_none(),
                "{name} is optimised for speed and must not use {library}"
            );
        }
    }
}

#[test]
fn top_level_modules_have_no_dependency_cycle() {
    let mut edges = 0;
    for folder in product_folders() {
        let graph = module_graph(&root().join(&folder).join("src"));
        edges += graph.values().map(BTreeSet::len).sum::<usize>();
        assert_eq!(
            on_a_cycle(&graph),
            Graph::new(),
            "these modules of {folder} depend on each other"
        );
    }
    assert!(edges > 200, "only {edges} dependencies were found");
}

/// The files of clients that call the API and sleep, but not to wait for an operation of the API.
const PERIODIC: [&str; 8] = [
    "cli/base/src/watch.rs",
    "cli/setup/src/quickstart/cluster/shutdown.rs",
    "cli/setup/src/quickstart/smoke_test/outage.rs",
    "cli/setup/src/quickstart/smoke_test/volume_access.rs",
    "cli/src/commands/controller/fsck.rs",
    "cli/src/commands/volume/transfer/session.rs",
    "csi-bridge/src/controller/export/reconcile.rs",
    "csi-bridge/src/orphans.rs",
];

#[test]
fn clients_leave_paths_and_polling_to_the_library() {
    let folders = ["cli", "csi-bridge", "controller/console", "controller/linstor"];
    let (mut found, mut periodic) = (Vec::new(), 0);
    for file in folders
        .iter()
        .flat_map(|folder| source_files(&root().join(folder)))
    {
        let name = file.strip_prefix(root()).unwrap().to_str().unwrap();
        if name.contains("tests") {
            continue;
        }
        let code = product_code(&fs::read_to_string(&file).unwrap());
        if code.contains("Call::new(") || code.contains("\"/api/v1") {
            found.push(format!("{name} spells a path: add it to libs/api"));
        }
        // The driver's node plugin has no access to the API.
        let calls_api = !name.starts_with("csi-bridge/src/node/")
            && words(&code).any(|word| ["stor_api", "Context", "Controller"].contains(&word));
        if PERIODIC.contains(&name) {
            periodic += 1;
        } else if calls_api && code.contains("sleep(") {
            found.push(format!("{name} polls: use a goal and the Poller of libs/client"));
        }
    }
    assert_eq!((found, periodic), (Vec::new(), PERIODIC.len()));
}

/// nextest accepts a filter that matches nothing, so a renamed test would leave the default tier unnoticed.
#[test]
fn tests_named_in_nextest_config_exist() {
    let listed = Command::new(std::env::current_exe().unwrap())
        .arg("--list")
        .output()
        .unwrap();
    let listed = String::from_utf8(listed.stdout).unwrap();
    let config = fs::read_to_string(root().join(".config/nextest.toml")).unwrap();
    let named: Vec<&str> = config
        .split("test(=")
        .skip(1)
        .filter_map(|rest| rest.split(')').next())
        .collect();
    assert!(named.len() >= 20, "{named:?}");
    for name in named {
        assert!(
            listed.contains(&format!("{name}: test")),
            ".config/nextest.toml names {name}, but no such test exists"
        );
    }
}

#[test]
fn dependency_cycle_is_detected() {
    let graph = |sources: [(&str, &str); 3]| -> Graph {
        let edges = |(name, source): (&str, &str)| (name.to_owned(), names_from_root(source, 1));
        sources.into_iter().map(edges).collect()
    };
    let (a, b) = (("a", "use crate::{b::B, x};"), ("b", "fn f() { super::c::g() }"));
    assert_eq!(on_a_cycle(&graph([a, b, ("c", "// crate::a")])).len(), 0);
    assert_eq!(on_a_cycle(&graph([a, b, ("c", "use crate::a::A;")])).len(), 3);
}

/// The modules that are part of a cycle. Repeatedly removes each module that has no incoming or no outgoing
/// edge among the remaining ones.
fn on_a_cycle(graph: &Graph) -> Graph {
    let mut remaining = graph.clone();
    loop {
        let before = remaining.clone();
        remaining.retain(|name, uses| {
            uses.retain(|other| other != name && before.contains_key(other));
            !uses.is_empty() && before.values().any(|others| others.contains(name))
        });
        if remaining == before {
            return remaining;
        }
    }
}

/// Maps each top-level module to the top-level modules that it uses outside its tests, directly or through a
/// re-export of the crate root.
fn module_graph(src: &Path) -> Graph {
    let crate_root = fs::read_to_string(src.join("lib.rs")).unwrap_or_default();
    let mut exported_from = BTreeMap::new();
    for export in crate_root.split("\npub use ").skip(1) {
        let mut path = words(export.split(';').next().unwrap());
        let module = path.next().unwrap();
        exported_from.extend(path.map(|name| (name, module)));
    }
    let mut graph = Graph::new();
    for file in source_files(src) {
        let path = file.strip_prefix(src).unwrap().with_extension("");
        let path: Vec<&str> = path
            .to_str()
            .unwrap()
            .split('/')
            .filter(|part| *part != "mod")
            .collect();
        if path.iter().any(|part| part.ends_with("tests")) || ["lib", "main"].contains(&path[0]) {
            continue;
        }
        let names = names_from_root(&fs::read_to_string(&file).unwrap(), path.len());
        let module = |name: &String| {
            exported_from
                .get(name.as_str())
                .map_or(name.clone(), |of| (*of).to_owned())
        };
        graph
            .entry(path[0].to_owned())
            .or_default()
            .extend(names.iter().map(module));
    }
    graph
}

/// The names that a source file imports from the crate root. `depth` is the file's module depth below that
/// root.
fn names_from_root(source: &str, depth: usize) -> BTreeSet<String> {
    let code = product_code(source).replace(&"super::".repeat(depth), "crate::");
    let mut names = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        let group = path
            .strip_prefix('{')
            .map(|group| group.split(';').next().unwrap());
        let items: Vec<&str> = group.map_or(vec![path], |group| group.split(',').collect());
        names.extend(
            items
                .into_iter()
                .filter_map(|item| words(item).next())
                .map(String::from),
        );
    }
    names
}

/// A source file without its comments and tests.
fn product_code(source: &str) -> String {
    let lines = source.lines().take_while(|line| !line.ends_with("mod tests {"));
    let code: Vec<&str> = lines.map(|line| line.split("//").next().unwrap()).collect();
    code.join("\n")
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_')
        .filter(|word| !word.is_empty())
}

fn source_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(source_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}
