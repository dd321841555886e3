//! Fuzz entry for the parser of the kernel's mount table. Unprivileged users control some of the paths in it.

use std::os::unix::ffi::OsStrExt as _;

use stor_host::mountinfo::parse;

pub(crate) fn table(input: &[u8]) {
    for line in input.split(|byte| *byte == b'\n') {
        let mut mounts = parse(line);
        let Some(mount) = mounts.next() else {
            continue;
        };
        assert!(mounts.next().is_none(), "one line was parsed as two mounts");
        for field in [mount.root, mount.mount_point, mount.source] {
            let path = field.to_path();
            let decoded = path.as_os_str().as_bytes();
            assert!(decoded.len() < line.len(), "{field} grew when it was decoded");
            assert!(
                line.contains(&b'\\') || !decoded.contains(&b' '),
                "{field} spans two fields"
            );
        }
    }
    assert_eq!(
        parse(input).next_back(),
        parse(input).fold(None, |_, mount| Some(mount))
    );
}
