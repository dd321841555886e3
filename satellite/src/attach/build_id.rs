//! Build IDs, which distinguish binaries that have the same version number.
//!
//! The ID is the GNU build ID in the ELF file, which survives `strip`. It is read from outside the process, so
//! it is known even for an engine that hangs. A binary without one is identified by a hash of its content.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The environment variable with which a test gives a satellite, and its engines, another build ID.
pub(super) const TEST_VAR: &str = "STOR_TEST_BUILD_ID";

/// Maximum length of an ID in characters.
const MAX_LENGTH: usize = 64;
/// The start of a 64-bit little-endian ELF file.
const ELF_MAGIC: &[u8] = b"\x7fELF\x02\x01";
const PROGRAM_HEADER_BYTES: usize = 56;
const PT_NOTE: u32 = 4;
const NT_GNU_BUILD_ID: u32 = 3;
/// Maximum size of a table or segment that is read.
const MAX_READ_BYTES: usize = 64 << 10;

/// Returns the ID of a binary.
pub(super) fn of_file(path: &Path) -> io::Result<String> {
    let file = File::open(path)?;
    let mut id = match gnu_build_id(&file) {
        Some(id) => id,
        None => blake3::Hasher::new()
            .update_reader(&file)?
            .finalize()
            .as_bytes()
            .to_vec(),
    };
    id.truncate(MAX_LENGTH / 2);
    Ok(hex::encode(id))
}

/// Returns the ID of the binary that a process runs, even if the file has been deleted.
pub(super) fn of_process(pid: i32) -> io::Result<String> {
    let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    let for_test = environment.split(|byte| *byte == 0).find_map(|entry| {
        str::from_utf8(entry)
            .ok()?
            .strip_prefix(TEST_VAR)?
            .strip_prefix('=')
    });
    match for_test.filter(|id| is_valid(id)) {
        Some(id) => Ok(id.to_owned()),
        None => of_file(Path::new(&format!("/proc/{pid}/exe"))),
    }
}

/// Whether the text can be an ID, and therefore a file name.
pub(super) fn is_valid(id: &str) -> bool {
    (1..=MAX_LENGTH).contains(&id.len())
        && id
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

fn gnu_build_id(file: &File) -> Option<Vec<u8>> {
    let read = |offset: u64, length: usize| {
        let mut bytes = vec![0; length.min(MAX_READ_BYTES)];
        file.read_exact_at(&mut bytes, offset).ok().map(|()| bytes)
    };
    let header = read(0, 64).filter(|header| header.starts_with(ELF_MAGIC))?;
    let count = usize::from(u16::from_le_bytes(field(&header, 56)?));
    let table = read(
        u64::from_le_bytes(field(&header, 32)?),
        count * PROGRAM_HEADER_BYTES,
    )?;
    let mut notes = table
        .as_chunks::<PROGRAM_HEADER_BYTES>()
        .0
        .iter()
        .filter(|segment| field(*segment, 0) == Some(PT_NOTE.to_le_bytes()));
    notes.find_map(|segment| {
        let length = usize::try_from(u64::from_le_bytes(field(segment, 32)?)).ok()?;
        find_in_notes(&read(u64::from_le_bytes(field(segment, 8)?), length)?)
    })
}

/// Each note has the lengths of its name and content, its type, the name and the content, all padded to 4 bytes.
fn find_in_notes(mut notes: &[u8]) -> Option<Vec<u8>> {
    loop {
        let word = |at| field(notes, at).map(u32::from_le_bytes);
        let (name, length) = (word(0)? as usize, word(4)? as usize);
        let start = 12 + name.next_multiple_of(4);
        if word(8)? == NT_GNU_BUILD_ID && notes.get(12..12 + name)? == b"GNU\0" && length > 0 {
            return notes.get(start..start + length).map(<[u8]>::to_vec);
        }
        notes = notes.get(start + length.next_multiple_of(4)..)?;
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id_of(content: &[u8]) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, content).unwrap();
        of_file(file.path()).unwrap()
    }

    #[test]
    fn id_comes_from_the_note_or_else_from_the_content() {
        let note = |kind: u32, content: &[u8; 4]| {
            [
                &4_u32.to_le_bytes(),
                &4_u32.to_le_bytes(),
                &kind.to_le_bytes(),
                b"GNU\0",
                content,
            ]
            .map(|word| *word)
            .concat()
        };
        let mut elf = vec![0; 120];
        elf[..6].copy_from_slice(ELF_MAGIC);
        (elf[32], elf[56], elf[64], elf[72], elf[96]) = (64, 1, 4, 120, 40);
        elf.extend(note(1, b"\0\0\0\0"));
        elf.extend(note(NT_GNU_BUILD_ID, b"\x01\xab\xcd\xef"));
        assert_eq!(id_of(&elf), "01abcdef");
        for length in [0, 63, 100, 159] {
            assert_eq!(
                id_of(&elf[..length]),
                blake3::hash(&elf[..length]).to_hex().as_str()
            );
        }
    }
}
