//! Traceability of the rules in `docs/dev/replication.md`. Each rule has a description, an implementation and a
//! test. Its section names the source locations and a test file, and both the code and the test cite the
//! rule. No source file cites a rule that does not exist.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const CITATION_PREFIX: &str = "//= docs/dev/replication.md#";
/// Minimum number of letters in the description of a rule.
const MIN_DESCRIPTION_LETTERS: usize = 40;

/// The document and the relevant source files, keyed by their path relative to the repository root.
#[derive(Clone)]
struct Corpus {
    document: String,
    sources: BTreeMap<String, String>,
}

fn root() -> &'static Path {
    // Two packages at different depths compile this file.
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    folders
        .find(|folder| folder.join("docs/dev/replication.md").exists())
        .unwrap()
}

fn load_corpus() -> Corpus {
    let mut sources = BTreeMap::new();
    for part in ["libs", "satellite", "controller", "tests"] {
        collect(&root().join(part), part, &mut sources);
    }
    Corpus {
        document: std::fs::read_to_string(root().join("docs/dev/replication.md")).unwrap(),
        sources,
    }
}

fn collect(folder: &Path, name: &str, sources: &mut BTreeMap<String, String>) {
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = format!("{name}/{}", path.file_name().unwrap().to_str().unwrap());
        if path.is_dir() {
            collect(&path, &name, sources);
        } else if path.extension().is_some_and(|end| end == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            let is_core = name.starts_with("libs/replication/src/");
            let declares_modules =
                name.ends_with("/main.rs") || name.ends_with("/mod.rs") || path.with_extension("").is_dir();
            if is_core || declares_modules || text.contains(CITATION_PREFIX) {
                sources.insert(name, text);
            }
        }
    }
}

/// Returns `text` if it is a rule ID: an uppercase letter followed by a number.
fn id(text: &str) -> Option<&str> {
    let (letter, number) = text.split_at_checked(1)?;
    let is_id = letter.chars().all(|c| c.is_ascii_uppercase()) && number.parse::<u32>().is_ok();
    is_id.then_some(text)
}

/// Returns the text of each rule's section without its heading, keyed by rule ID.
fn sections(document: &str) -> BTreeMap<&str, &str> {
    document
        .split("\n### ")
        .skip(1)
        .filter_map(|section| {
            let (heading, text) = section.split_once('\n').unwrap_or((section, ""));
            let text = text.split("\n## ").next().unwrap_or_default();
            Some((id(heading.split_once(". ")?.0)?, text))
        })
        .collect()
}

/// Returns the IDs of the rules that a source file cites.
fn cited_rules(source: &str) -> BTreeSet<&str> {
    let citations = source
        .lines()
        .filter_map(|line| line.trim().strip_prefix(CITATION_PREFIX));
    citations.collect()
}

/// Iterates over the spans of `text` that are enclosed in backquotes.
fn in_backquotes(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns whether a section has a description in addition to the names in backquotes.
fn has_description(section: &str) -> bool {
    let prose: String = section.split('`').step_by(2).collect();
    let letters = prose.chars().filter(|c| c.is_alphabetic()).count();
    letters >= MIN_DESCRIPTION_LETTERS && prose.contains('.')
}

/// Returns whether a test file is compiled: it is `main.rs`, or its parent module declares it.
fn is_compiled(path: &str, sources: &BTreeMap<String, String>) -> bool {
    let Some((folder, file)) = path.rsplit_once('/') else {
        return false;
    };
    let module = format!("mod {};", file.trim_end_matches(".rs"));
    let mut parents = ["/main.rs", "/mod.rs", ".rs"]
        .iter()
        .filter_map(|end| sources.get(&format!("{folder}{end}")));
    file == "main.rs" || parents.any(|parent| parent.lines().any(|line| line.trim() == module))
}

fn has_test(source: &str) -> bool {
    let lines = source.lines().map(str::trim);
    let mut tests = lines.filter(|line| *line == "#[test]" || line.starts_with("#[tokio::test"));
    tests.next().is_some() && !source.contains("#[ignore")
}

/// Returns a message for each traceability violation.
fn violations(corpus: &Corpus) -> Vec<String> {
    let sections = sections(&corpus.document);
    let mut found = Vec::new();
    let mut implemented = BTreeSet::new();
    let mut test_files: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (path, source) in &corpus.sources {
        for rule in cited_rules(source) {
            if !sections.contains_key(rule) {
                found.push(format!("{path} cites {rule}, which is not in the document"));
            }
            if !path.contains("/tests/") {
                implemented.insert(rule);
            } else if has_test(source) && is_compiled(path, &corpus.sources) {
                test_files.entry(rule).or_default().push(path);
            }
        }
    }
    for (rule, section) in sections {
        if !has_description(section) {
            found.push(format!("{rule} has no description in the document"));
        }
        if !implemented.contains(rule) {
            found.push(format!("{rule} is not cited by any code"));
        }
        let names: BTreeSet<&str> = in_backquotes(section).collect();
        let named = test_files.get(rule).into_iter().flatten().any(|path| {
            let file = path.rsplit('/').next().unwrap_or_default();
            names.contains(file.trim_end_matches(".rs"))
        });
        if !named {
            found.push(format!(
                "{rule} has no test: its section must name a compiled file that cites the rule and \
                 contains a test"
            ));
        }
    }
    found
}

#[test]
fn each_rule_is_documented_implemented_and_tested() {
    let corpus = load_corpus();
    assert_eq!(violations(&corpus), Vec::<String>::new());
    assert!(sections(&corpus.document).len() >= 16);
}

/// Breaks the document or the sources in each possible way, and checks that the violation is reported.
#[test]
fn each_kind_of_violation_is_detected() {
    let intact = load_corpus();
    let assert_reports = |expected: &str, broken: &Corpus| {
        let found = violations(broken);
        let is_reported = found.iter().any(|violation| violation.contains(expected));
        assert!(is_reported, "violation not reported: {expected}: {found:?}");
    };
    for (rule, section) in sections(&intact.document) {
        let mut broken = intact.clone();
        let names: Vec<&str> = in_backquotes(section).collect();
        broken.document = intact
            .document
            .replace(section, &format!("`{}`\n", names.join("`, `")));
        assert_reports(&format!("{rule} has no description"), &broken);

        let citation = format!("{CITATION_PREFIX}{rule}");
        let without = |is_code: bool| {
            let mut broken = intact.clone();
            for (path, source) in &mut broken.sources {
                if path.contains("/tests/") != is_code {
                    let lines = source.lines().filter(|line| line.trim() != citation);
                    *source = lines.collect::<Vec<&str>>().join("\n");
                }
            }
            broken
        };
        assert_reports(&format!("{rule} is not cited by any code"), &without(true));
        assert_reports(&format!("{rule} has no test"), &without(false));

        let mut broken = intact.clone();
        broken.document = intact.document.replace(&format!("\n### {rule}. "), "\n#### ");
        assert_reports(&format!("cites {rule}, which"), &broken);
    }
    // A test file does not count if it is not compiled or contains no test.
    let path = "libs/replication/tests/invariants/r1_all_members_ack.rs";
    for (rule, parent, module) in [
        (
            "R1",
            "libs/replication/tests/invariants/mod.rs",
            "r1_all_members_ack",
        ),
        ("H7", "controller/catalogue/src/tests/mod.rs", "multi_attach"),
        ("H6", "satellite/src/attach/next_step/tests.rs", "secondary"),
    ] {
        let mut broken = intact.clone();
        let undeclared = broken.sources[parent].replace(&format!("mod {module};\n"), "");
        broken.sources.insert(parent.to_owned(), undeclared);
        assert_reports(&format!("{rule} has no test"), &broken);
    }
    let mut broken = intact.clone();
    let without_tests = broken.sources[path].replace("#[test]", "");
    broken.sources.insert(path.to_owned(), without_tests);
    assert_reports("R1 has no test", &broken);
}

#[test]
fn source_locations_in_the_document_exist() {
    let Corpus { document, sources } = load_corpus();
    let mut checked = 0;
    for section in sections(&document).values() {
        let mut source: Option<(&str, &str)> = None;
        for name in in_backquotes(section) {
            if Path::new(name).extension().is_some_and(|end| end == "rs") {
                // A path is relative to the repository root or to the sources of `stor-replication`.
                let core = format!("libs/replication/src/{name}");
                let text = sources.get(name).or_else(|| sources.get(&core));
                let text = text.unwrap_or_else(|| panic!("source file {name} not found"));
                source = Some((name, text));
            } else if let Some((file, text)) = source
                && [')', ',']
                    .iter()
                    .any(|end| section.contains(&format!("`{name}`{end}")))
            {
                assert!(text.contains(name), "{name} not found in {file}");
                checked += 1;
            }
        }
    }
    assert!(
        checked > 20,
        "only {checked} source locations found in the document"
    );
}
