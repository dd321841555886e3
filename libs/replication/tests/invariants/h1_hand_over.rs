//= docs/replication.md#H1
//= docs/replication.md#H2
//= docs/replication.md#H3
//! An engine gives its volume up: what the next one finds is all that was answered, and nothing that comes later.

use stor_replication::engine::{Event, IoError, State};
use stor_replication::wire::Kind;

use super::bench::{A, B, Rig, block, row};

#[test]
fn nothing_begins_after_it_has() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.step(Event::Stop);
    rig.write(2, block(1));
    assert_eq!(rig.done[&2], Err(IoError::Fenced));
    assert_eq!(rig.waiting(Kind::Write), [A, B], "of the first one only");
}

#[test]
fn what_is_under_way_ends_before() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.step(Event::Stop);
    rig.run_if(1000, |sent| sent.header.kind != Kind::Write);
    assert!(rig.waiting(Kind::Flush).is_empty());
    assert_eq!(rig.engine.state(rig.now), State::Stopping);
    rig.answer_if(|sent| sent.header.kind == Kind::Write);
    assert!(rig.done[&1].is_ok());
    rig.run_if(100, |sent| sent.header.kind != Kind::Flush);
    assert_eq!(rig.waiting(Kind::Flush), [A, B]);
}

#[test]
fn all_is_flushed_before_it_is_called_clean() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.answer_if(|_| true);
    rig.step(Event::Stop);
    rig.run_if(1000, |sent| sent.header.kind != Kind::Flush);
    assert!(rig.waiting(Kind::Clean).is_empty());
    assert_eq!(rig.engine.state(rig.now), State::Stopping);
    rig.answer_if(|sent| matches!(sent.header.kind, Kind::Flush | Kind::StoreView));
    assert_eq!(rig.engine.state(rig.now), State::Stopped { clean: true });
}
