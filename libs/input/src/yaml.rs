//! YAML as a tree of text with line numbers.
//!
//! Scalars stay text, so that the reader decides what `no` or `010` means. Aliases and merge keys are resolved.
//! The depth and the expanded size of a tree are bounded, so a caller may walk it recursively.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use granit_parser::{Event, Parser, ScalarStyle, StrInput};
use thiserror::Error;

use crate::InvalidValue;

/// Maximum nesting of lists and mappings.
pub const MAX_DEPTH: usize = 16;
/// Maximum size of a file with its aliases expanded, in bytes.
const MAX_EXPANDED_SIZE: usize = 16 << 20;
/// Maximum ratio of that size to the size of the text.
const MAX_EXPANSION: usize = 256;
/// What each value adds to the expanded size, besides its text. It limits a file to about 250,000 values.
const NODE_SIZE: usize = 64;

/// An error in a file.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("line {line}: {problem}")]
pub struct Error {
    /// The line, counted from 1.
    pub line: usize,
    /// What is wrong.
    pub problem: String,
}

/// A value with its position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The line on which the value begins, or that of its key.
    pub line: usize,
    /// The value.
    pub content: Content,
}

/// A YAML value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Content {
    /// Nothing, `~` or `null`.
    Null,
    /// Any other scalar.
    Text(Rc<str>),
    /// A sequence.
    List(Rc<[Node]>),
    /// A mapping. Its keys are unique.
    Map(Rc<[(Rc<str>, Node)]>),
}

impl Content {
    /// The number of nested lists and mappings.
    pub fn depth(&self) -> usize {
        let inner = match self {
            Self::Null | Self::Text(_) => return 0,
            Self::List(items) => items.iter().map(|node| node.content.depth()).max(),
            Self::Map(entries) => entries.iter().map(|(_, node)| node.content.depth()).max(),
        };
        1 + inner.unwrap_or(0)
    }
}

/// Parses all documents of a file.
pub fn parse(text: &str) -> Result<Vec<Node>, Error> {
    // A NUL must not end the input silently.
    if let Some((before, _)) = text.split_once('\0') {
        return Err(error(
            before.split('\n').count(),
            "the file has a NUL byte, so it is not text",
        ));
    }
    let mut reader = Reader {
        events: Parser::new_from_str(text),
        anchors: BTreeMap::new(),
        budget: text.len().saturating_mul(MAX_EXPANSION).min(MAX_EXPANDED_SIZE),
    };
    reader.nodes(0)
}

fn error(line: usize, problem: impl Into<String>) -> Error {
    Error {
        line,
        problem: problem.into(),
    }
}

struct Reader<'a> {
    events: Parser<'a, StrInput<'a>>,
    /// The value and the expanded size of each anchor.
    anchors: BTreeMap<usize, (Content, usize)>,
    /// The expanded size that remains.
    budget: usize,
}

impl Reader<'_> {
    /// Reads to the end of the enclosing list, mapping or file.
    fn nodes(&mut self, depth: usize) -> Result<Vec<Node>, Error> {
        let mut nodes = Vec::new();
        while let Some(next) = self.events.next() {
            let (event, span) = next.map_err(|cause| {
                let problem = cause.info();
                // A cron expression that begins with `*` reads as an alias.
                let is_alias = problem.contains("anchor") || problem.contains("alias");
                let remedy = if is_alias {
                    "; put a value that begins with * or & in quotes"
                } else {
                    ""
                };
                error(cause.marker().line(), problem + remedy)
            })?;
            let (line, budget) = (span.start.line(), self.budget);
            let too_deep = || error(line, format!("values are nested more than {MAX_DEPTH} deep"));
            let (content, anchor, size) = match event {
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } => break,
                Event::Scalar { tag: Some(_), .. }
                | Event::SequenceStart { tag: Some(_), .. }
                | Event::MappingStart { tag: Some(_), .. } => {
                    return Err(error(
                        line,
                        "YAML tags are not supported; quote a value that begins with !",
                    ));
                }
                Event::Scalar {
                    value,
                    style: ScalarStyle::Plain { .. },
                    anchor_id,
                    ..
                } if matches!(&*value, "" | "~" | "null" | "Null" | "NULL") => (Content::Null, anchor_id, 0),
                Event::Scalar { value, anchor_id, .. } => {
                    (Content::Text(Rc::from(&*value)), anchor_id, value.len())
                }
                Event::SequenceStart { .. } | Event::MappingStart { .. } if depth == MAX_DEPTH => {
                    return Err(too_deep());
                }
                Event::SequenceStart { anchor_id, .. } => {
                    (Content::List(self.nodes(depth + 1)?.into()), anchor_id, 0)
                }
                Event::MappingStart { anchor_id, .. } => (mapping(&self.nodes(depth + 1)?)?, anchor_id, 0),
                Event::Alias { anchor_id, .. } => match self.anchors.get(&anchor_id) {
                    None => return Err(error(line, "an alias refers to a value that contains it")),
                    Some((content, _)) if depth + content.depth() > MAX_DEPTH => return Err(too_deep()),
                    Some((content, size)) => (content.clone(), 0, *size),
                },
                _ => continue,
            };
            let remaining = self.budget.checked_sub(NODE_SIZE + size);
            self.budget = remaining.ok_or_else(|| {
                error(
                    line,
                    "the file has too many values, counting those of its aliases; split it",
                )
            })?;
            if anchor != 0 {
                self.anchors
                    .insert(anchor, (content.clone(), budget - self.budget));
            }
            nodes.push(Node { line, content });
        }
        Ok(nodes)
    }
}

/// Builds a mapping from alternating keys and values.
fn mapping(nodes: &[Node]) -> Result<Content, Error> {
    let (mut entries, mut keys) = (Vec::new(), BTreeSet::new());
    let mut merged: &[Node] = &[];
    for [key, value] in nodes.as_chunks::<2>().0 {
        let Content::Text(name) = &key.content else {
            return Err(error(key.line, "a key must be text"));
        };
        if !keys.insert(name) {
            return Err(error(
                key.line,
                InvalidValue::new(name, "is given twice").to_string(),
            ));
        }
        match (&**name, &value.content) {
            ("<<", Content::List(sources)) => merged = sources,
            ("<<", _) => merged = std::slice::from_ref(value),
            (_, content) => entries.push((
                Rc::clone(name),
                Node {
                    line: key.line,
                    content: content.clone(),
                },
            )),
        }
    }
    for source in merged {
        let Content::Map(inherited) = &source.content else {
            return Err(error(source.line, "<< needs a mapping or a list of mappings"));
        };
        for entry in inherited.iter() {
            if keys.insert(&entry.0) {
                entries.push(entry.clone());
            }
        }
    }
    Ok(Content::Map(entries.into()))
}

/// Writes `text` as a scalar that YAML 1.1 and 1.2 both read as that text, also inside `[]`.
pub fn quote(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
    if text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
        && !KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(text))
    {
        return text.to_owned();
    }
    let escape = |c: char| match c {
        '"' | '\\' => format!("\\{c}"),
        _ if matches!(c, ' '..='~') || c.is_alphanumeric() => c.to_string(),
        _ => format!("\\U{:08x}", u32::from(c)),
    };
    format!("\"{}\"", text.chars().map(escape).collect::<String>())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn own_keys_and_earlier_sources_win_a_merge() {
        assert_eq!(
            parse("[&a {x: 1, y: 1}, &b {y: 2, z: 2}, {<<: [*a, *b], x: 3}]").unwrap(),
            parse("[{x: 1, y: 1}, {y: 2, z: 2}, {x: 3, y: 1, z: 2}]").unwrap()
        );
    }

    #[test]
    fn errors_have_a_line() {
        let levels = (0..12).map(|n| format!("&a{} [{}]", n + 1, format!("*a{n}, ").repeat(9)));
        let bomb = format!("[&a0 x, {}]", levels.collect::<Vec<_>>().join(", "));
        for (text, line, problem) in [
            ("a: 1\r\nb: 2\r\na: 3", 3, "twice"),
            ("a: 1\nb: \0", 2, "NUL"),
            ("a: 1\n---\nb: !vault x", 3, "tags"),
            ("a: &a [*a]", 1, "contains it"),
            ("a: &a [[[[[[[[[x]]]]]]]]]\nb: [[[[[[[[[*a]]]]]]]]]", 2, "nested"),
            ("- ".repeat(100_000).as_str(), 1, "nested"),
            (bomb.as_str(), 1, "too many values"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(
                error.line == line && error.problem.contains(problem),
                "{problem}: {error}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn quoted_text_is_read_back(text in "(?s).{0,12}|[ -~]{0,4}|null|~") {
            let content = Content::Text(text.as_str().into());
            prop_assert_eq!(parse(&quote(&text)), Ok(vec![Node { line: 1, content }]));
        }
    }
}
