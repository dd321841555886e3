//! LVM shows less than there is, or something nobody asked for, or gives no answer.

#![allow(clippy::unwrap_used, reason = "tests")]

use super::tests::{LIMIT, Machine, opener, replica, spec, thin};
use super::*;

/// As it is opened, but for what the kernel says.
fn opened(room: ThinRoom) -> ThinPool {
    let id = create::take(&room, &thin(), &spec(&thin()), &opener()).unwrap();
    ThinPool {
        name: "sp01".to_owned(),
        path: room.path(),
        room,
        id,
        view: View::default(),
        silent: None,
        drives: Vec::new(),
    }
}

#[test]
fn a_pool_that_holds_something_is_not_given_back_and_says_what() {
    let (_machine, room) = Machine::with_replica();
    let told = Box::new(opened(room)).retire().unwrap_err().to_string();
    let (volume, replica) = replica();
    assert!(
        told.contains(&ThinRoom::name(volume, replica, Part::Data)),
        "{told}"
    );
}

#[test]
fn a_replica_is_not_gone_because_lvm_does_not_show_its_group() {
    let (machine, room) = Machine::with_replica();
    let find = || room.find(replica().0, replica().1);
    assert!(find().unwrap().is_ready());
    machine.shows_group(false);
    room.forget();
    assert!(matches!(find(), Err(ThinError::Gone { .. })));
    assert!(matches!(room.named("x"), Err(ThinError::Gone { .. })));
    machine.shows_group(true);
    assert!(find().unwrap().is_ready(), "that it was away is not remembered");
    machine.lacks(1);
    room.forget();
    assert!(matches!(find(), Err(ThinError::MissingDisks { count: 1, .. })));
    machine.lacks(0);
    assert!(find().unwrap().is_ready());
}

#[test]
fn what_lvm_said_before_is_good_for_a_look_while_it_gives_no_answer() {
    let (machine, room) = Machine::with_replica();
    let mut pool = opened(room);
    let usage = Usage {
        free: FULL_BELOW,
        ..Usage::default()
    };
    pool.view.fill.mode = "rw".to_owned();
    pool.ask_lvm().unwrap();
    assert!(pool.obstacle(usage).is_none());
    machine.is_silent();
    pool.room.forget();
    pool.ask_lvm().unwrap();
    assert!(pool.is_made(replica()));
    let told = pool.obstacle(usage);
    assert!(
        matches!(told, Some(PoolError::Thin(ThinError::Command(_)))),
        "nothing new comes into it: {told:?}"
    );
    pool.delete(replica()).unwrap_err();
    // One that was never seen is not open.
    let room = machine.room(LIMIT);
    let mut unseen = ThinPool {
        room,
        view: View::default(),
        ..pool
    };
    unseen.ask_lvm().unwrap_err();
}

/// The disk of a dead machine was put into this one.
#[test]
fn a_pool_is_served_beside_a_group_of_the_same_name_and_says_which_is_to_be_renamed() {
    let (machine, room) = Machine::with_replica();
    let mut pool = opened(room);
    pool.view.fill.mode = "rw".to_owned();
    pool.ask_lvm().unwrap();
    machine.has_group_twice(true);
    pool.room.forget();
    pool.ask_lvm().unwrap();
    assert!(pool.is_made(replica()));
    let remedy = "`vgrename other NEWNAME` (of node s2)";
    let told = pool.obstacle(Usage::default()).unwrap().to_string();
    assert!(told.contains(remedy), "{told}");
    let take = |pool: &ThinPool| create::take(&pool.room, &thin(), &spec(&thin()), &opener());
    let told = take(&pool).unwrap_err().to_string();
    assert!(told.contains(remedy), "{told}");
    machine.has_group_twice(false);
    assert_eq!(take(&pool).unwrap(), pool.id);
}

/// One that was adopted in a group of several disks.
#[test]
fn a_pool_is_served_without_disks_that_it_is_not_on() {
    let (machine, room) = Machine::with_replica();
    let take = || create::take(&room, &thin(), &spec(&thin()), &opener());
    let id = take().unwrap();
    machine.lacks(1);
    assert!(matches!(take(), Err(ThinError::MissingDisks { count: 1, .. })));
    machine.lacks_only_others();
    assert_eq!(take().unwrap(), id);
    let mut pool = opened(room.clone());
    pool.view.fill.mode = "rw".to_owned();
    pool.room.forget();
    pool.ask_lvm().unwrap();
    assert!(pool.is_made(replica()));
    let usage = Usage {
        free: FULL_BELOW,
        ..Usage::default()
    };
    let told = pool.obstacle(usage).unwrap().to_string();
    assert!(
        told.contains("(`lvs -a -o+devices stor-sp01`), then `vgreduce --removemissing stor-sp01`"),
        "{told}"
    );
}
