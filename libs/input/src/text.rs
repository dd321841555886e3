//! Text files as editors and shells save them, and text that is safe to print.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Largest token, certificate or configuration file, in bytes.
pub const MAX_FILE_SIZE: u64 = 4 << 20;

/// Decodes UTF-8, or UTF-16 with a byte-order mark, and drops the mark. The error has the kind
/// [`io::ErrorKind::InvalidData`]; the caller adds the name of the file.
pub fn decode(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    // ASCII in UTF-16 without a mark is valid UTF-8. Only its zero bytes tell that it would be misread.
    if is_malformed || text.contains('\0') {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "it is not text in UTF-8, or in UTF-16 with a byte-order mark",
        ));
    }
    Ok(text)
}

/// Reads at most [`MAX_FILE_SIZE`] bytes; more is an error.
pub fn read_bytes(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(MAX_FILE_SIZE + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_SIZE {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            "the file is larger than 4 MiB",
        ));
    }
    Ok(bytes)
}

/// Reads and [`decode`]s a small file.
pub fn read(path: &Path) -> io::Result<String> {
    Ok(decode(&read_bytes(File::open(path)?)?)?.into_owned())
}

/// Escapes the characters that could move the cursor, start a line or reorder text: control characters, line
/// separators and bidirectional controls.
pub fn printable(text: &str) -> Cow<'_, str> {
    let is_unsafe = |c: char| {
        c.is_control()
            || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    if !text.contains(is_unsafe) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::new();
    for c in text.chars() {
        if is_unsafe(c) {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn other_encodings_are_refused() {
        for bytes in [
            &b"# Gr\xf6\xdfe"[..],
            b"a\0b\0",
            b"\0a\0b",
            b"\xff\xfea",
            b"\xef\xbb\xbf\xff",
        ] {
            assert_eq!(decode(bytes).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }

    #[test]
    fn an_endless_file_is_rejected() {
        let error = read(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
    }

    #[test]
    fn terminal_controls_are_escaped() {
        let escaped = printable("x\u{1b}[2J\nLINE2\u{202e}\u{2028}\u{9b}größe");
        assert_eq!(escaped, r"x\u{1b}[2J\nLINE2\u{202e}\u{2028}\u{9b}größe");
    }

    proptest! {
        #![proptest_config(crate::tests::seeded())]

        #[test]
        fn every_encoding_decodes_to_the_same_text(text in "[!-~]\\PC{0,40}") {
            let marked = format!("\u{feff}{text}");
            let utf16 = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
            for bytes in [text.clone().into_bytes(), marked.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                prop_assert_eq!(decode(&bytes).unwrap(), text.as_str());
            }
        }
    }
}
