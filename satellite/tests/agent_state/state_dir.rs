//! Tests of the state directory.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;

use stor_satellite::state_dir::{MAX_SOCKET_PATH, StateDir, StateDirError};
use tempfile::TempDir;

use super::volume_id;

#[test]
fn state_directory_belongs_to_one_satellite() {
    let directory = TempDir::new().unwrap();
    let state = StateDir::open(directory.path(), "s1").unwrap();
    let error = StateDir::open(directory.path(), "s1").unwrap_err();
    let pid = std::process::id().to_string();
    assert!(
        matches!(&error, StateDirError::InUse { pid: reported, .. } if *reported == pid),
        "{error}"
    );
    drop(state);
    let error = StateDir::open(directory.path(), "s2").unwrap_err();
    assert!(
        matches!(&error, StateDirError::OtherNode { found, .. } if found == "s1"),
        "{error}"
    );
    StateDir::open(directory.path(), "s1").unwrap();
}

#[test]
fn open_waits_for_the_lock_of_an_exited_satellite() {
    let directory = TempDir::new().unwrap();
    drop(StateDir::open(directory.path(), "s1").unwrap());
    let mut exited = std::process::Command::new("true").spawn().unwrap();
    exited.wait().unwrap();
    let path = directory.path().join("lock");
    fs::write(&path, format!("{}\n", exited.id())).unwrap();
    // Hold the lock like a child that the satellite was starting when it exited.
    let inherited = fs::File::open(&path).unwrap();
    rustix::fs::flock(&inherited, rustix::fs::FlockOperation::NonBlockingLockExclusive).unwrap();
    let root = directory.path().to_owned();
    let opening = std::thread::spawn(move || StateDir::open(&root, "s1"));
    std::thread::sleep(std::time::Duration::from_millis(200));
    drop(inherited);
    opening.join().unwrap().unwrap();
    let pid = fs::read_to_string(&path).unwrap();
    assert_eq!(pid, format!("{}\n", std::process::id()));
}

#[test]
fn newer_or_corrupt_state_directory_is_left_unchanged() {
    let directory = TempDir::new().unwrap();
    let file = directory.path().join("satellite.json");
    for (content, newer) in [
        (r#"{"version":2,"else":1}"#, true),
        ("", false),
        (r#"{"version":1}"#, false),
    ] {
        fs::write(&file, content).unwrap();
        let error = StateDir::open(directory.path(), "s1").unwrap_err();
        assert_eq!(
            matches!(error, StateDirError::Newer { version: 2, .. }),
            newer,
            "{error}"
        );
        assert_eq!(matches!(error, StateDirError::Corrupt { .. }), !newer, "{error}");
        assert_eq!(fs::read_to_string(&file).unwrap(), content);
    }
}

#[test]
fn socket_paths_fit_the_kernel_limit() {
    let directory = TempDir::new().unwrap();
    let volume = volume_id(1);
    let shallow = StateDir::open(&directory.path().join("s1"), "s1").unwrap();
    assert_eq!(
        shallow.paths().control_socket(volume),
        shallow.paths().engine(volume).join("control.sock")
    );
    let deep = directory.path().join("d".repeat(80));
    let deep = StateDir::open(&deep, "s1").unwrap();
    for socket in [
        deep.paths().control_socket(volume),
        deep.paths().nbd_socket(volume),
    ] {
        assert!(
            socket.as_os_str().as_bytes().len() <= MAX_SOCKET_PATH,
            "{}",
            socket.display()
        );
    }
    deep.paths().create_engine_dirs(volume).unwrap();
    deep.paths().remove_engine(volume).unwrap();
    assert!(!deep.paths().engine_sockets(volume).exists());
    fs::remove_dir(deep.paths().engine_sockets(volume).parent().unwrap()).unwrap();
}

/// If the kubelet keeps its data in /var/lib/k0s, the state directory's path is too long for engine sockets.
/// The CSI driver does not know the fallback directory, so `local.sock` must stay in the state directory.
#[test]
fn local_socket_stays_in_a_deep_state_directory() {
    let directory = TempDir::new().unwrap();
    let deep = directory.path().join("d".repeat(50));
    let deep = StateDir::open(&deep, "s1").unwrap();
    let sockets = deep.paths().engine_sockets(volume_id(1));
    assert!(!sockets.starts_with(deep.paths().root()));
    assert_eq!(
        deep.paths().local_socket(),
        deep.paths().root().join("local.sock")
    );
    fs::remove_dir(sockets.parent().unwrap()).unwrap();
}

/// Nodes that share a kernel may have their state directories at the same path.
#[test]
fn device_label_includes_node_name() {
    let directory = TempDir::new().unwrap();
    let root = directory.path().canonicalize().unwrap();
    let volume = volume_id(1);
    let open = |node| {
        fs::remove_file(root.join("satellite.json")).ok();
        StateDir::open(&root, node).unwrap().paths().clone()
    };
    let (other, paths) = (open("k2"), open("k1"));
    let label = format!("{volume}:k1:{}", root.display());
    assert_eq!(paths.device_label(volume), label);
    assert_ne!(other.device_label(volume), label);
    assert_ne!(other.mount_point(volume), paths.mount_point(volume));
    paths.create_engine_dirs(volume).unwrap();
    assert_eq!(paths.device_label(volume), label);
    // After a downgrade, release 0.5.0 uses this label only if the file exists.
    assert!(paths.engine(volume).join("marked").exists());
}
