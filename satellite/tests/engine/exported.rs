//! An engine whose device a target exports.

use super::*;

#[test]
fn fenced_engine_leaves_a_write_unanswered() {
    let (dir, successor_dir) = (directory(), directory());
    let storage = Storage::new(dir.path(), 2);
    let mut engine = Engine::start(dir.path(), &storage, storage.row());
    engine.wait_serving();
    assert_eq!(engine.report.as_ref().unwrap().lease_expiry, None);
    let config = Config {
        exported: true,
        ..engine.config.clone().unwrap()
    };
    engine.send(&ToEngine::Configure(Box::new(config)));
    wait_for("a lease", || {
        engine.receive();
        engine.report.as_ref()?.lease_expiry
    });
    let mut client = engine.client();
    client.write(0, &[1; 4096]).unwrap();
    engine.pause(true);
    client.send_write(0, &[2; 4096]).unwrap();

    let mut row = engine.row.clone();
    (row.view.epoch, row.revision, row.clean_before) = (Epoch(2), row.revision + 1, false);
    let mut successor = Engine::start(successor_dir.path(), &storage, row);
    successor.wait_serving();
    engine.pause(false);
    wait_for("the fenced engine to exit", || engine.child.try_wait().unwrap());
    assert_eq!(
        client.stream().read(&mut [0]).unwrap_or(0),
        0,
        "the client got a reply"
    );
}
