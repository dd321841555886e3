use super::*;

fn dir() -> tempfile::TempDir {
    tempfile::tempdir_in("/var/tmp").unwrap()
}

#[test]
fn created_file_is_sparse_and_can_be_reopened() {
    let dir = dir();
    let path = dir.path().join("data");
    let created = open_data(&path, OpenData::Create { size: 1 << 30 }).unwrap();
    assert_eq!(
        (created.size, created.block_size.is_power_of_two()),
        (1 << 30, true)
    );
    assert!(
        (512..=4096).contains(&created.block_size),
        "{}",
        created.block_size
    );
    assert_eq!(allocated_bytes(&created.fd).unwrap(), 0);
    let reopened = open_data(&path, OpenData::Existing).unwrap();
    rustix::io::pwrite(&reopened.fd, &Buf::new(8192), 4096).unwrap();
    assert!(allocated_bytes(&created.fd).unwrap() >= 8192);
    assert_eq!(
        allocated_bytes(&created.fd).unwrap(),
        allocated_bytes_of(&path).unwrap()
    );
    let read_only = open_data(&path, OpenData::ReadOnly).unwrap();
    assert_eq!(
        rustix::io::pwrite(&read_only.fd, &Buf::new(4096), 0),
        Err(Errno::BADF)
    );
    fsync_dir(dir.path()).unwrap();
}

#[test]
fn open_rejects_missing_file_and_create_rejects_existing_file() {
    let dir = dir();
    let path = dir.path().join("data");
    let missing = open_data(&path, OpenData::Existing).unwrap_err();
    std::assert_matches!(&missing, OpenDataError::Open { source, .. } if source.kind() == io::ErrorKind::NotFound);
    fs::write(&path, "precious").unwrap();
    let existing = open_data(&path, OpenData::Create { size: 4096 }).unwrap_err();
    std::assert_matches!(&existing, OpenDataError::Open { source, .. } if source.kind() == io::ErrorKind::AlreadyExists);
    assert_eq!(fs::read(&path).unwrap(), b"precious");
}

#[test]
fn new_file_is_deleted_if_its_size_cannot_be_set() {
    let dir = dir();
    let path = dir.path().join("data");
    let error = open_data(&path, OpenData::Create { size: u64::MAX >> 1 }).unwrap_err();
    assert!(matches!(error, OpenDataError::SetSize { .. }), "{error}");
    assert!(!path.exists());
}

#[test]
fn missing_direct_io_support_is_reported() {
    // procfs does not support direct I/O on any kernel.
    let error = open_data(Path::new("/proc/self/status"), OpenData::ReadOnly).unwrap_err();
    assert!(matches!(error, OpenDataError::NoDirectIo { .. }), "{error}");
    assert!(error.to_string().contains("/proc/self/status"), "{error}");
}

#[test]
fn space_values_are_consistent() {
    let space = space(Path::new("/var/tmp")).unwrap();
    assert!(
        space.available <= space.free && space.free <= space.total && space.total > 0,
        "{space:?}"
    );
}

#[test]
fn capability_probes_leave_no_files_behind() {
    let dir = dir();
    let reflink = supports_reflink(dir.path()).unwrap();
    let punch = supports_punch_hole(dir.path()).unwrap();
    let kind = rustix::fs::statfs(dir.path()).unwrap().f_type;
    if kind == 0xEF53 {
        assert_eq!(
            (reflink, punch),
            (false, true),
            "ext4 supports hole punching but not reflinks"
        );
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    assert!(supports_reflink(&dir.path().join("missing")).is_err());
}
