//! Parser for the kernel's mount table, `/proc/PID/mountinfo`. See proc_pid_mountinfo(5).
//!
//! ```text
//! 36 35 98:0 /root /mount/point rw,noatime [optional fields] - ext4 /dev/sda1 rw,errors=continue
//! ```
//!
//! The table is parsed as bytes, because paths need not be UTF-8.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::{fmt, fs, io};

/// Reads the mount table of this process.
pub fn read() -> io::Result<Vec<u8>> {
    fs::read("/proc/self/mountinfo")
}

/// Reads the mount table of this thread, which may be in another mount namespace than its process.
pub fn read_for_thread() -> io::Result<Vec<u8>> {
    fs::read("/proc/thread-self/mountinfo")
}

/// The mounts of a table, in order. A later mount hides an earlier one at the same mount point. Malformed
/// lines are skipped.
pub fn parse(table: &[u8]) -> impl DoubleEndedIterator<Item = Mount<'_>> {
    table.split(|byte| *byte == b'\n').filter_map(Mount::parse)
}

/// One line of the mount table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mount<'a> {
    /// Major and minor device number of the file system.
    pub device: (u32, u32),
    /// The directory or file within the file system that is mounted.
    pub root: Escaped<'a>,
    /// The mount point.
    pub mount_point: Escaped<'a>,
    /// Options of this mount, separated by commas.
    pub options: &'a [u8],
    /// The file system type, such as `ext4` or `fuse`.
    pub filesystem: &'a [u8],
    /// The source that was passed to mount(2), usually a device. May be empty.
    pub source: Escaped<'a>,
    /// Options of the file system, which apply to all its mounts.
    pub super_options: &'a [u8],
}

impl<'a> Mount<'a> {
    fn parse(line: &'a [u8]) -> Option<Self> {
        let mut fields = line.split(|byte| *byte == b' ');
        let (major, minor) = std::str::from_utf8(fields.nth(2)?).ok()?.split_once(':')?;
        let (root, mount_point, options) = (fields.next()?, fields.next()?, fields.next()?);
        fields.find(|field| *field == b"-")?;
        Some(Self {
            device: (major.parse().ok()?, minor.parse().ok()?),
            root: Escaped(root),
            mount_point: Escaped(mount_point),
            options,
            filesystem: fields.next()?,
            source: Escaped(fields.next()?),
            super_options: fields.next()?,
        })
    }

    /// The device number as sysfs writes it in a `dev` file: `MAJOR:MINOR`.
    pub fn device_number(&self) -> String {
        format!("{}:{}", self.device.0, self.device.1)
    }

    /// Whether this mount or its whole file system is read-only.
    pub fn is_read_only(&self) -> bool {
        let has_ro = |options: &[u8]| options.split(|byte| *byte == b',').any(|option| option == b"ro");
        has_ro(self.options) || has_ro(self.super_options)
    }
}

/// A path as it appears in the table: space, tab, newline and backslash are escaped as a backslash and three
/// octal digits.
///
/// `Display` keeps the escapes, so the text fits on one line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Escaped<'a>(&'a [u8]);

impl Escaped<'_> {
    /// The path with its escapes decoded.
    pub fn to_path(self) -> PathBuf {
        let mut bytes = Vec::with_capacity(self.0.len());
        let mut rest = self.0;
        loop {
            let (byte, tail) = match rest {
                [
                    b'\\',
                    high @ b'0'..=b'3',
                    middle @ b'0'..=b'7',
                    low @ b'0'..=b'7',
                    tail @ ..,
                ] => ((high - b'0') * 64 + (middle - b'0') * 8 + (low - b'0'), tail),
                [byte, tail @ ..] => (*byte, tail),
                [] => return OsString::from_vec(bytes).into(),
            };
            bytes.push(byte);
            rest = tail;
        }
    }
}

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(self.0))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use proptest::collection::vec;
    use proptest::prelude::{any, prop_assert_eq};
    use proptest::prop_oneof;
    use proptest::sample::select;
    use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

    use super::*;

    #[test]
    fn all_fields_are_parsed() {
        let line =
            br"36 35 98:0 /mnt1 /my\040pod rw,noatime shared:5 master:1 - ext4 /dev/root ro,errors=continue";
        let mount = parse(line).next().unwrap();
        assert_eq!((mount.device, mount.device_number().as_str()), ((98, 0), "98:0"));
        assert_eq!(mount.root.to_path(), Path::new("/mnt1"));
        assert_eq!(mount.mount_point.to_path(), Path::new("/my pod"));
        assert_eq!(mount.mount_point.to_string(), r"/my\040pod");
        assert_eq!(mount.options, b"rw,noatime");
        assert_eq!(mount.filesystem, b"ext4");
        assert_eq!(mount.source.to_path(), Path::new("/dev/root"));
        assert!(mount.is_read_only());
    }

    #[test]
    fn malformed_lines_are_skipped() {
        let table =
            b"\n36 35\n36 35 x / /a rw - a b rw\n36 35 8:1 / /b rw a b rw\n36 35 8:1 / /c rw - a b rw\n";
        let found: Vec<_> = parse(table).map(|mount| mount.mount_point.to_string()).collect();
        assert_eq!(found, ["/c"]);
    }

    #[test]
    fn backslash_without_valid_escape_is_kept() {
        assert_eq!(Escaped(br"/a\x\400\04").to_path(), Path::new(r"/a\x\400\04"));
    }

    #[test]
    fn every_line_of_real_mount_table_is_parsed() {
        for table in [read().unwrap(), read_for_thread().unwrap()] {
            let lines = table.split_inclusive(|byte| *byte == b'\n').count();
            assert_eq!(parse(&table).count(), lines);
        }
    }

    /// Escapes a field as the kernel does.
    fn escape(path: &[u8]) -> Vec<u8> {
        let escape_byte = |byte: &u8| match byte {
            b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
            _ => vec![*byte],
        };
        path.iter().flat_map(escape_byte).collect()
    }

    #[test]
    fn any_path_round_trips_through_kernel_escaping() {
        let path = || vec(prop_oneof![any::<u8>(), select(&b" \t\n\\-/0134"[..])], 0..24);
        let mounts = vec((any::<(u32, u32)>(), [path(), path(), path()], 0..3_usize), 0..5);
        let seeded = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
        let result = TestRunner::new_with_rng(Config::default(), seeded).run(&mounts, |mounts| {
            let (mut table, mut expected) = (Vec::new(), Vec::new());
            for ((major, minor), paths, optional_fields) in mounts {
                let [root, mount_point, source] = paths.each_ref().map(|path| escape(path));
                let ids = format!("36 35 {major}:{minor}").into_bytes();
                let middle = format!("rw {}- xfs", "shared:1 ".repeat(optional_fields)).into_bytes();
                table.extend([ids, root, mount_point, middle, source, b"rw\n".to_vec()].join(&b' '));
                expected.push(((major, minor), paths.map(OsString::from_vec)));
            }
            let decode = |mount: Mount<'_>| {
                let paths = [mount.root, mount.mount_point, mount.source];
                (mount.device, paths.map(|path| path.to_path().into_os_string()))
            };
            prop_assert_eq!(parse(&table).map(decode).collect::<Vec<_>>(), expected);
            Ok(())
        });
        result.unwrap();
    }
}
