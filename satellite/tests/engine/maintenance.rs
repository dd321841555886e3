//! A maintenance engine as the target of a restore.

use std::os::unix::fs::MetadataExt as _;

use stor_backup::{Sink as _, Target as _};
use stor_satellite::backup::engine_target::EngineTarget;
use stor_satellite_control::{inherited_client, maintenance};

use super::*;

const MIB: u64 = 1 << 20;

fn start(dir: &Path, storage: &Storage, epoch: u64, transport: fn(PathBuf) -> Transport) -> Engine {
    let mut row = storage.row();
    (row.view.epoch, row.revision, row.clean_before) = (Epoch(epoch), epoch, epoch == 1);
    let token = storage.attach_token(row.view.epoch, Duration::ZERO);
    let mut engine = Engine::start_with(dir, storage, row, token, transport);
    engine.wait_serving();
    engine
}

#[test]
fn restore_writes_and_deallocates_on_every_replica() {
    let dir = directory();
    let (storage, control) = (Storage::new(dir.path(), 2), dir.path().join("control.sock"));
    let engine = start(dir.path(), &storage, 1, |_| Transport::None);
    assert_eq!(
        maintenance::socket(&control).metadata().unwrap().mode() & 0o777,
        0o600
    );
    let target = &EngineTarget::open(&control, storage.volume, Epoch(1), SIZE).unwrap();
    std::thread::scope(|scope| {
        for nth in 0..8 {
            scope.spawn(move || target.write_at(nth * MIB, &vec![7; 1 << 20]).unwrap());
        }
    });
    target.zero(MIB..7 * MIB).unwrap();
    assert!(target.existing(SIZE, 4096).is_err());
    target.flush().unwrap();
    assert_eq!(target.data_ranges(0..SIZE).unwrap(), [0..MIB, 7 * MIB..8 * MIB]);
    let expected = [vec![7; 1 << 20], vec![0; 6 << 20], vec![7; 1 << 20]].concat();
    assert!(
        target
            .existing(0, 8 << 20)
            .unwrap()
            .unwrap()
            .starts_with(&expected)
    );
    for spec in &storage.specs {
        assert!(std::fs::read(&spec.data).unwrap().starts_with(&expected));
        assert!(spec.data.metadata().unwrap().blocks() * 512 < 3 * MIB);
    }
    assert!(target.write_at(SIZE, &[7; 4096]).is_err());
    assert!(target.flush().is_err(), "a flush hid a failed write");
    assert!(engine.stop());
}

#[test]
fn restore_reaches_no_other_engine() {
    let dir = directory();
    let (storage, control) = (Storage::new(dir.path(), 1), dir.path().join("control.sock"));
    let open = |epoch, size| EngineTarget::open(&control, storage.volume, Epoch(epoch), size);
    let first = start(dir.path(), &storage, 1, |_| Transport::None);
    assert!(open(2, SIZE).is_err() && open(1, 2 * SIZE).is_err());
    let target = open(1, SIZE).unwrap();
    target.write_at(0, &[7; 4096]).unwrap();
    drop(first);
    assert!(!inherited_client::may_be_alive(&control));

    let second = start(dir.path(), &storage, 2, |_| Transport::None);
    assert!(target.flush().is_err() && target.flush().is_err());
    assert!(open(1, SIZE).is_err() && open(2, SIZE).is_ok());
    drop(second);

    let _with_device = start(dir.path(), &storage, 3, socket_transport);
    assert!(open(2, SIZE).is_err() && open(3, SIZE).is_err());
}
