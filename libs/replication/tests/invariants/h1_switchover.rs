//= docs/dev/replication.md#H1
//= docs/dev/replication.md#H2
//= docs/dev/replication.md#H3
//! Clean engine shutdown for a switchover: the next engine finds all acknowledged writes, and no write
//! arrives later.

use stor_replication::engine::{Event, IoError, State};
use stor_replication::wire::Kind;

use super::bench::{A, B, Rig, block, row};

#[test]
fn stopping_engine_rejects_new_requests() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.step(Event::Stop);
    rig.write(2, block(1));
    assert_eq!(rig.done[&2], Err(IoError::Fenced));
    assert_eq!(
        rig.waiting(Kind::Write),
        [A, B],
        "only the first write may be sent"
    );
}

#[test]
fn stopping_engine_drains_requests_before_the_flush() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.step(Event::Stop);
    rig.run_if(1000, |sent| sent.header.kind != Kind::Write);
    assert_eq!(rig.waiting(Kind::Flush).first(), None);
    assert_eq!(rig.engine.state(rig.now), State::Stopping);
    rig.respond_if(|sent| sent.header.kind == Kind::Write);
    assert!(rig.done[&1].is_ok());
    rig.run_if(100, |sent| sent.header.kind != Kind::Flush);
    assert_eq!(rig.waiting(Kind::Flush), [A, B]);
}

#[test]
fn stopping_engine_flushes_before_declaring_regions_clean() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.respond_if(|_| true);
    rig.step(Event::Stop);
    rig.run_if(1000, |sent| sent.header.kind != Kind::Flush);
    assert_eq!(rig.waiting(Kind::Clean).first(), None);
    assert_eq!(rig.engine.state(rig.now), State::Stopping);
    rig.respond_if(|sent| matches!(sent.header.kind, Kind::Flush | Kind::StoreView));
    assert_eq!(rig.engine.state(rig.now), State::Stopped { clean: true });
}
