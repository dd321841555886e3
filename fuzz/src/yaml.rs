//! Fuzz entry for the YAML files of `storctl apply`.

use stor_input::text::decode;
use stor_input::yaml::{Content, MAX_DEPTH, Node, parse, quote};

pub(crate) fn file(input: &[u8]) {
    let text = decode(input).unwrap_or_else(|_| String::from_utf8_lossy(input));
    for document in parse(&text).unwrap_or_default() {
        assert!(document.content.depth() <= MAX_DEPTH);
    }
    let content = Content::Text((*text).into());
    assert_eq!(parse(&quote(&text)), Ok(vec![Node { line: 1, content }]));
}
