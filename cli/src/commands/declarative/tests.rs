use std::path::Path;

use serde_json::{Map, Value, json};
use stor_client::settings::{Kind, Omitted, Setting, Type};

use super::files::Loader;
use super::object::Objects;
use super::plan::Plan;
use super::{cluster, secrets};

const MANUAL: &str = include_str!("../../../../docs/admin/declarative.md");
const FIELDS: &str = include_str!("../../../../docs/reference/declarative-fields.md");
const CLUSTER: &str = "
tenants: [{name: t, quota: 3Gi}]
remotes: [{name: r, url: 's3://bucket/x', endpoint: 'https://s3.example.com'}]
nodes: [{name: a, properties: {zone: no, rack: 010}}, {name: b, properties: {zone: no}}]
pools: [{name: p, node: a, dir: /p}, {name: p, node: b, dir: /p}]
classes: [{name: one, replicas: 1}]
volumes: [{name: v, size: 2Gi, replicas: 2, min_in_sync: 1, sector_size: 512, checksums: off, tenant: t}]
schedules: [{name: s, cron: 0 1 * * *, volume: v, keep: 3, remote: r}]
";

fn read(bytes: &[u8]) -> Loader {
    let mut loader = Loader::default();
    loader.add(Path::new("f"), bytes).unwrap();
    loader
}

fn objects(text: &str) -> Objects {
    let loader = read(text.as_bytes());
    assert!(loader.errors.is_empty(), "{:?}", loader.errors);
    loader.objects
}

fn plan_of<'a>(files: &'a Objects, cluster: &'a Objects) -> Plan<'a> {
    Plan::new(files, cluster, &super::Allowed::default())
}

#[test]
fn spellings_and_encodings_make_no_difference() {
    let current = objects(CLUSTER);
    let dump = cluster::dump(&current);
    assert!(
        dump.contains("      rack: \"010\"\n      zone: \"no\"\n"),
        "{dump}"
    );
    let windows = format!("\u{feff}{}", dump.replace('\n', "\r\n"));
    for bytes in [
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.into_bytes(),
        CLUSTER.replace('\n', "\n---\n").into_bytes(),
        CLUSTER
            .replace("2Gi", "2048 MiB")
            .replace("/p", "/p/")
            .replace(".com", ".com/")
            .into_bytes(),
        CLUSTER
            .replace("0 1 * * *", "0  1 * * *, time_zone: utc")
            .into_bytes(),
    ] {
        let file = read(&bytes);
        assert_eq!(file.objects.len(), current.len(), "{:?}", file.errors);
        let changes = plan_of(&file.objects, &current).changes;
        assert!(changes.is_empty(), "{changes:?}");
    }
}

#[test]
fn errors_name_their_line() {
    for (text, expected) in [
        ("\nvolume: []", "f:2: unknown section volume"),
        ("volumes:\n- name: v", "f:2: a volume needs the field size"),
        ("pools:\n- name: p\n  wipe: true", "f:3: unknown field wipe"),
        (
            "classes:\n- name: c\n  scrub_days: 010",
            "f:3: scrub_days: remove the leading zero",
        ),
        (
            "volumes:\n- name: v\n  key_file:",
            "f:3: key_file: a value is missing",
        ),
        (
            "nodes: [name: a]\n---\nnodes: [name: a]",
            "f:3: node a is already declared at f:1",
        ),
        (
            "schedules: [{name: s, cron: x}]",
            "f:1: schedule s: give exactly one",
        ),
    ] {
        let errors = read(text.as_bytes()).errors;
        assert!(errors[0].starts_with(expected), "{errors:?}");
    }
}

#[test]
fn destructive_and_impossible_changes_are_refused() {
    let current = objects(CLUSTER);
    for (old, new, expected) in [
        ("replicas: 2", "replicas: 1", "lowering replicas"),
        ("replicas: 2", "class: one", "fewer replicas"),
        ("keep: 3", "keep_daily: 9", "lowering keep from 3 to 0"),
        ("512", "4096", "sector_size cannot change"),
        ("tenant: t", "key_file: k", "encrypted cannot change"),
        ("b, dir: /p", "b, dir: /q", "dir cannot change"),
        ("p, node: b", "q, node: b", "same storage"),
        ("volume: v", "volume: w", "volume w is neither"),
        ("name: b", "name: c", "storctl join"),
        ("name: v", "name: w", "exceed its quota"),
        ("v, size: 2Gi", "w, size: 1Gi, spread: zone", "allow 1 of 2"),
        ("min_in_sync: 1", "min_in_sync: 3", "exceeds its 2 replicas"),
        ("tenant: t", "properties: {stor/schedule: s}", "not granted"),
    ] {
        let wanted = objects(&CLUSTER.replace(old, new));
        let refusals = plan_of(&wanted, &current).refusals;
        assert!(
            refusals.len() == 1 && refusals[0].contains(expected),
            "{new}: {refusals:?}"
        );
    }
    // A tenant may have grown its volume. Any other cannot shrink.
    let smaller = CLUSTER.replace("2Gi", "1Gi");
    let wanted = objects(&smaller);
    let plan = plan_of(&wanted, &current);
    assert!(
        plan.changes.is_empty() && plan.refusals.is_empty() && plan.unmet[0].contains("larger than declared")
    );
    let [wanted, owned_by_none] =
        [smaller.as_str(), CLUSTER].map(|text| objects(&text.replace(", tenant: t", "")));
    assert!(plan_of(&wanted, &owned_by_none).refusals[0].contains("f:7: volume v: lowering size"));
}

#[test]
fn nothing_is_created_without_its_secret() {
    let empty = Objects::new();
    for (text, expected) in [
        ("volumes: [{name: v, size: 1Gi, encrypted: yes}]", "add key_file"),
        ("volumes: [{name: v, size: 1Gi, key_file: ''}]", "add key_file"),
        ("volumes: [{name: v, size: 1Gi, key_env: hunter2}]", "not set"),
        (
            "remotes: [{name: r, url: 'file:///r', encrypted: yes}]",
            "add passphrase_file",
        ),
        (
            "remotes: [{name: r, url: 's3://bucket'}]",
            "needs credentials_file",
        ),
    ] {
        let error = secrets::of(&plan_of(&objects(text), &empty).changes[0]).unwrap_err();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn volumes_of_other_owners_are_neither_dumped_nor_changed() {
    let wanted = objects("volumes: [{name: v, size: 1Gi}]");
    for item in [
        json!({"name": "v", "properties": {"kubernetes/claim": "data"}}),
        json!({"name": "v", "properties": {"stor/drbd-name": "v"}}),
        json!({"name": "v", "standby": true}),
        json!({"name": "v", "retired": true}),
    ] {
        let volume = cluster::convert(Kind::Volume, &item);
        let current = Objects::from([(volume.key(), volume)]);
        assert_eq!(cluster::dump(&current), "{}\n");
        assert!(plan_of(&wanted, &current).refusals[0].ends_with("remove it from the file"));
    }
}

#[test]
fn a_minimum_goes_with_the_replicas_of_a_new_class() {
    let wanted = objects(
        "classes: [{name: c, replicas: 3}]\nvolumes: [{name: v, size: 2Gi, class: c, min_in_sync: 3}]",
    );
    let current = objects(CLUSTER);
    let plan = plan_of(&wanted, &current);
    let requests = plan.changes[1].requests(Map::new());
    assert_eq!(requests[0].body, json!({"class": "c", "min_in_sync": 3}));
}

#[test]
fn a_moving_replica_counts_once() {
    let item =
        json!({"replicas": [{"id": 1}, {"id": 2}, {"id": 3, "replaces": 2}, {"id": 4, "leaving": true}]});
    assert_eq!(cluster::convert(Kind::Volume, &item).number("replicas"), 2);
}

/// The description is the field's row in the manual, which must therefore have one.
fn field_schema(kind: Kind, field: &Setting) -> Value {
    let mut schema = match field.ty {
        Type::Text | Type::Checked(_) => json!({"type": "string"}),
        Type::Choice(words) => json!({"enum": words}),
        Type::Flag | Type::Switch => json!({"enum": [true, false, "on", "off", "yes", "no"]}),
        Type::Count(min, max) => json!({"type": "integer", "minimum": min, "maximum": max}),
        Type::Factor => json!({"type": "number", "minimum": 1, "maximum": 1000}),
        Type::Size
        | Type::VolumeSize
        | Type::SectorSize
        | Type::Rate
        | Type::Millis
        | Type::KeepDeleted
        | Type::Days => {
            json!({"type": ["string", "integer"]})
        }
        Type::Set(_) => json!({"type": "array", "items": {"type": "string"}}),
        Type::Properties => {
            json!({"type": "object", "additionalProperties": {"type": ["string", "number", "boolean"]}})
        }
    };
    let heading = format!("`{}`", kind.section());
    let section = FIELDS
        .split("\n## ")
        .find(|text| text.starts_with(&heading))
        .unwrap();
    let mut rows = section.lines().map(|line| line.split('|').collect::<Vec<_>>());
    if field.name != "name" {
        let row = rows.find(|cells| cells.len() > 2 && cells[1].contains(&format!("`{}`", field.name)));
        schema["description"] = row.expect(field.name)[2].trim().into();
    }
    schema
}

#[test]
fn the_schema_and_the_manual_match_the_tables() {
    let mut sections = Map::new();
    for kind in Kind::ALL {
        let fields = kind.settings().iter();
        let required = fields.clone().filter(|field| field.omitted == Omitted::Error);
        let item = json!({
            "type": "object",
            "additionalProperties": false,
            "required": required.map(|field| field.name).collect::<Value>(),
            "properties": fields.map(|field| (field.name, field_schema(kind, field))).collect::<Value>(),
        });
        sections.insert(
            kind.section().into(),
            json!({"type": ["array", "null"], "items": item}),
        );
    }
    let schema = json!({
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": "Stor cluster configuration",
        "type": "object",
        "additionalProperties": false,
        "patternProperties": {"^x-": {}},
        "properties": sections,
    });
    let path = "../docs/reference/cluster.schema.json";
    if std::env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always") {
        std::fs::write(path, format!("{schema:#}\n")).unwrap();
    }
    let shipped: Value = std::fs::read_to_string(path).unwrap().parse().unwrap();
    assert!(
        shipped == schema,
        "run this test with INSTA_UPDATE=always to update {path}"
    );
    let example = MANUAL
        .split("```")
        .find_map(|block| block.strip_prefix("yaml"))
        .unwrap();
    assert!(!objects(example).is_empty());
}
