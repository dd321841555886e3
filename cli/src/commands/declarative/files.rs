//! Configuration files, with all checks that need no cluster.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use stor_api::objects::{KEEP_DELETED_PROPERTY, LOCALITY_PROPERTY, Locality};
use stor_backup::{Credentials, Settings};
use stor_client::settings::{Kind, Omitted, Values, is_internal, misspelled_setting};
use stor_input::yaml::{self, Content, Node};
use stor_input::{duration, text};

use super::object::{Object, Objects};
use crate::error::{Exit, Failure};
use crate::output::note;

/// Maximum size of all files together, in bytes.
const MAX_TOTAL_SIZE: usize = 16 << 20;
/// Maximum number of files and directories that one command visits.
const MAX_PATHS: usize = 100_000;
/// Maximum number of errors in a report.
pub(super) const MAX_ERRORS: usize = 20;

/// The objects and the errors of the files that have been read.
#[derive(Debug, Default)]
pub(super) struct Loader {
    pub(super) objects: Objects,
    pub(super) errors: Vec<String>,
    file: PathBuf,
    documents: usize,
    bytes: usize,
    paths: usize,
}

pub(super) fn load(paths: &[PathBuf]) -> Result<Objects, Failure> {
    let mut loader = Loader::default();
    for path in paths {
        let documents = loader.documents;
        if let Err(error) = loader.visit(path) {
            loader.errors.push(format!("{}: {error}", loader.file.display()));
        } else if loader.documents == documents && loader.errors.is_empty() {
            // The empty output of a failed command must not pass for a cluster without differences.
            loader
                .errors
                .push(format!("{}: found no YAML document", path.display()));
        }
    }
    if loader.errors.is_empty() {
        return Ok(loader.objects);
    }
    loader.errors.truncate(MAX_ERRORS);
    Err(Failure::new(Exit::Usage, "invalid configuration")
        .detail(loader.errors.join("\n"))
        .help("correct the files; `storctl dump` prints an example, and docs/reference/declarative-fields.md lists the fields"))
}

impl Loader {
    fn visit(&mut self, path: &Path) -> io::Result<()> {
        path.clone_into(&mut self.file);
        if path == Path::new("-") {
            return self.add(Path::new("<stdin>"), &text::read_bytes(io::stdin())?);
        }
        if !path.is_dir() {
            return self.add(path, &text::read_bytes(File::open(path)?)?);
        }
        let mut children = Vec::new();
        for entry in fs::read_dir(path)? {
            self.paths += 1;
            if self.paths > MAX_PATHS {
                return Err(io::Error::other(format!("there are more than {MAX_PATHS} files")));
            }
            let entry = entry?;
            let child = entry.path();
            let extension = child.extension().unwrap_or_default().to_ascii_lowercase();
            let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
            if !is_hidden && (extension == "yaml" || extension == "yml" || child.is_dir()) {
                children.push(child);
            } else if !is_hidden && extension == "json" {
                // It may be a schema, or the file of another tool.
                let path = child.to_string_lossy();
                note(&format!(
                    "note: skipped {}; to read it, name it with -f",
                    text::printable(&path)
                ));
            }
        }
        children.sort();
        children.iter().try_for_each(|child| self.visit(child))
    }

    pub(super) fn add(&mut self, file: &Path, bytes: &[u8]) -> io::Result<()> {
        file.clone_into(&mut self.file);
        self.bytes += bytes.len();
        if self.bytes > MAX_TOTAL_SIZE {
            return Err(io::Error::other("the files are larger than 16 MiB together"));
        }
        match yaml::parse(&text::decode(bytes)?) {
            Ok(documents) => {
                for document in &documents {
                    self.document(document);
                }
            }
            Err(error) => self.error(error.line, &error.problem),
        }
        Ok(())
    }

    fn error(&mut self, line: usize, problem: &str) {
        if self.errors.len() < MAX_ERRORS {
            self.errors.push(format!(
                "{}:{line}: {:.400}",
                self.file.display(),
                text::printable(problem)
            ));
        }
    }

    fn document(&mut self, document: &Node) {
        let known = Kind::ALL.map(Kind::section).join(", ");
        let sections = match &document.content {
            Content::Null => return,
            Content::Map(sections) => sections,
            _ => return self.error(document.line, &format!("expected a mapping with some of {known}")),
        };
        self.documents += 1;
        for (key, node) in sections.iter().filter(|(key, _)| !key.starts_with("x-")) {
            match (
                Kind::ALL.into_iter().find(|kind| kind.section() == key.trim()),
                &node.content,
            ) {
                (None, _) => self.error(
                    node.line,
                    &format!("unknown section {key:.80}; expected one of {known}"),
                ),
                (Some(_), Content::Null) => {}
                (Some(kind), Content::List(items)) => {
                    for item in items.iter() {
                        self.object(kind, item);
                    }
                }
                _ => self.error(
                    node.line,
                    &format!("{key} must be a list; begin each item with `- name:`"),
                ),
            }
        }
    }

    fn object(&mut self, kind: Kind, node: &Node) {
        let (noun, errors) = (kind.noun(), self.errors.len());
        if errors >= MAX_ERRORS {
            return;
        }
        let Content::Map(entries) = &node.content else {
            return self.error(node.line, &format!("a {noun} must be a mapping with a name"));
        };
        let mut object = Object::new(Values::new(kind));
        object.file.clone_from(&self.file);
        for (key, value) in entries.iter() {
            let Some(field) = kind.settings().iter().find(|field| field.name == key.trim()) else {
                let known: Vec<_> = kind.settings().iter().map(|field| field.name).collect();
                self.error(
                    value.line,
                    &format!("unknown field {key:.80}; a {noun} has {}", known.join(", ")),
                );
                continue;
            };
            if object.lines.insert(field.name, value.line).is_some() {
                self.error(value.line, &format!("{} is given twice", field.name));
            }
            match field.ty.parse_yaml(&value.content) {
                Ok(parsed) => drop(object.settings.values.insert(field.name, parsed)),
                Err(error) => self.error(value.line, &format!("{key}: {error}")),
            }
        }
        for field in kind
            .settings()
            .iter()
            .filter(|field| !object.lines.contains_key(field.name))
        {
            match field.omitted {
                Omitted::Default => drop(object.settings.values.insert(field.name, field.default_value())),
                Omitted::Kept => {}
                Omitted::Error => self.error(node.line, &format!("a {noun} needs the field {}", field.name)),
            }
        }
        if self.errors.len() > errors {
            return;
        }
        if let Err(error) = normalize(&mut object) {
            self.errors.push(error);
        } else if let Some(first) = self.objects.get(&object.key()) {
            self.error(
                node.line,
                &format!("{object} is already declared at {}", first.position("name")),
            );
        } else {
            self.objects.insert(object.key(), object);
        }
    }
}

/// Checks the fields against each other, and spells them as the cluster does.
fn normalize(object: &mut Object) -> Result<(), String> {
    let given = |object: &Object, field: &str| object.lines.contains_key(field);
    for secret in ["key", "passphrase", "credentials"] {
        let (file, variable) = (format!("{secret}_file"), format!("{secret}_env"));
        if given(object, &file) && given(object, &variable) {
            return Err(object.error(&variable, &format!("give {file} or {variable}, not both")));
        }
        if secret != "credentials" && (given(object, &file) || given(object, &variable)) {
            if given(object, "encrypted") && !object.has("encrypted") {
                return Err(object.error("encrypted", &format!("it has a {secret}, but encrypted is false")));
            }
            object.settings.values.insert("encrypted", true.into());
        }
    }
    let mut properties = object.get("properties").as_object().into_iter().flatten();
    if let Some((key, _)) = properties.find(|(key, _)| is_internal(key)) {
        let meant = misspelled_setting(key);
        let remedy = meant.map_or_else(
            || "remove it".to_owned(),
            |meant| format!("did you mean {meant}?"),
        );
        return Err(object.error("properties", &format!("the property {key} is reserved; {remedy}")));
    }
    if let Some(Err(expected)) = object.property(LOCALITY_PROPERTY).map(str::parse::<Locality>) {
        return Err(object.error("properties", &format!("{LOCALITY_PROPERTY}: {expected}")));
    }
    if let Some(Err(error)) = object.property(KEEP_DELETED_PROPERTY).map(duration::keep_deleted) {
        return Err(object.error("properties", &format!("{KEEP_DELETED_PROPERTY}: {error}")));
    }
    let targets = ["volume", "class", "selector", "catalogue"];
    match object.kind {
        Kind::Schedule if targets.iter().filter(|field| object.has(field)).count() != 1 => {
            Err(object.error("name", &format!("give exactly one of {}", targets.join(", "))))
        }
        Kind::Schedule => normalize_properties(object, "selector"),
        Kind::Node => normalize_properties(object, "properties"),
        Kind::Remote => normalize_remote(object),
        _ => Ok(()),
    }
}

fn normalize_properties(object: &mut Object, field: &'static str) -> Result<(), String> {
    let given: BTreeMap<String, String> =
        serde_json::from_value(object.get(field).clone()).unwrap_or_default();
    let normal =
        stor_input::property::normalize(&given).map_err(|error| object.error(field, &error.to_string()))?;
    object
        .settings
        .values
        .insert(field, serde_json::json!(stor_input::property::escape(normal)));
    Ok(())
}

fn normalize_remote(remote: &mut Object) -> Result<(), String> {
    if remote.text("proxy").contains('@') {
        return Err(remote.error("proxy", "put the URL of a proxy with a password into proxy_file"));
    }
    let text = |field| remote.has(field).then(|| remote.text(field).to_owned());
    let url = remote.text("url").to_owned();
    let settings = Settings {
        // These settings are never used to connect, so any credentials do.
        credentials: url
            .to_ascii_lowercase()
            .starts_with("s3:")
            .then_some(Credentials::Instance),
        url,
        endpoint: text("endpoint"),
        region: text("region"),
        proxy: text("proxy"),
        virtual_hosted: remote.has("virtual_hosted"),
        ca_certificates: None,
        passphrase: None,
        repository_id: None,
    };
    let normal = settings
        .normalize()
        .map_err(|error| remote.error("url", &error.to_string()))?;
    for (field, value) in [
        ("url", Some(normal.url)),
        ("endpoint", normal.endpoint),
        ("proxy", normal.proxy),
    ] {
        remote
            .settings
            .values
            .insert(field, value.unwrap_or_default().into());
    }
    if remote.has("proxy_file") && !remote.has("proxy") {
        remote.settings.values.remove("proxy");
    }
    Ok(())
}
