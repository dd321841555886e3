//! What the volume's engine knows of one guest: by which connection it comes, what it has asked for, what it was answered.
//!
//! ```text
//! request --> New --> under way --> answered, and the answer is kept --> the guest has it: forgotten
//!              ^                                    |
//!              `--- asked again, by another way ----+--> answered again, not done again
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use stor_replication::ids::{OpId, ReplicaId};
use stor_replication::wire::{Kind, Status};

use crate::multi_attach::MOST_REQUESTS;
use crate::mutations::Defect;

/// A connection to a node with a replica, and the guest's number on it.
pub(super) type At = (u64, ReplicaId);

/// See the module.
#[derive(Debug)]
pub(super) struct Guest {
    pub(super) node: String,
    pub(super) read_only: bool,
    /// Its process, and which of that one's connections it came by last.
    came: (u64, OpId),
    /// Where it can be answered.
    at: Option<At>,
    /// Begun and not answered.
    running: BTreeSet<OpId>,
    /// Answers that it may not have.
    done: BTreeMap<OpId, Status>,
    /// Of the present connection: the last request, how many there were, the answers to them that it may not have, and how many
    /// more there were.
    last: OpId,
    asked: usize,
    told: VecDeque<OpId>,
    had: usize,
}

/// What becomes of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Asked {
    /// It is to be done.
    New,
    /// It is answered when it ends.
    UnderWay,
    /// It was done, so.
    Done(Status),
}

impl Guest {
    pub(super) fn new(node: String, read_only: bool) -> Self {
        Self {
            node,
            read_only,
            came: (0, OpId(0)),
            at: None,
            running: BTreeSet::new(),
            done: BTreeMap::new(),
            last: OpId(0),
            asked: 0,
            told: VecDeque::new(),
            had: 0,
        }
    }

    /// It comes by a connection. `false`: by one from before the present one, or of a process before, whose word may have been
    /// on its way for long.
    //= docs/replication.md#H5
    pub(super) fn come(&mut self, session: u64, attempt: OpId, at: At) -> bool {
        if (session, attempt) <= self.came && !Defect::OldWordCounts.is_on() {
            return false;
        }
        if session != self.came.0 {
            // It numbers anew. What the process before asked for and is under way ends before what overlaps it.
            self.done.clear();
            self.running.clear();
        }
        self.came = (session, attempt);
        self.at = Some(at);
        (self.last, self.asked, self.had) = (OpId(0), 0, 0);
        self.told.clear();
        true
    }

    pub(super) fn at(&self) -> Option<At> {
        self.at
    }

    /// Its process.
    pub(super) fn session(&self) -> u64 {
        self.came.0
    }

    /// The connection it came by has ended.
    pub(super) fn leave(&mut self) {
        self.at = None;
    }

    /// It asks for something.
    pub(super) fn ask(&mut self, op: OpId) -> Asked {
        // It asks in order: to what it leaves out it has an answer.
        if self.last < op {
            let left_out = (Bound::Excluded(self.last), Bound::Excluded(op));
            self.done.extract_if(left_out, |_, _| true).for_each(drop);
            self.last = op;
        }
        // So many can be without an answer on a connection, which brings answers in their order: the others have arrived.
        self.asked += 1;
        while self.had + MOST_REQUESTS < self.asked
            && let Some(op) = self.told.pop_front()
        {
            self.had += 1;
            self.done.remove(&op);
        }
        if let Some(status) = self.done.get(&op) {
            self.told.push_back(op);
            return Asked::Done(*status);
        }
        if self.running.contains(&op) {
            Asked::UnderWay
        } else {
            Asked::New
        }
    }

    /// It is being done.
    pub(super) fn begin(&mut self, op: OpId) {
        self.running.insert(op);
    }

    /// Nobody has so much under way who keeps to the rules.
    pub(super) fn is_full(&self) -> bool {
        self.running.len() > 2 * MOST_REQUESTS
    }

    /// It ended, so. Answers where the guest is to be told.
    pub(super) fn end(&mut self, op: OpId, kind: Kind, status: Status) -> Option<At> {
        self.running.remove(&op);
        // Reads are done again: they change nothing.
        if matches!(kind, Kind::Write | Kind::Zero | Kind::Flush) && !Defect::AnswersForgotten.is_on() {
            self.done.insert(op, status);
        }
        if self.at.is_some() {
            self.told.push_back(op);
        }
        self.at
    }

    /// It has the answers to all before this one.
    pub(super) fn has_all_before(&mut self, op: OpId) {
        self.done = self.done.split_off(&op);
    }

    /// Something was done of which it may not know.
    pub(super) fn is_owed(&self) -> bool {
        !self.done.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: At = (1, ReplicaId(1));
    const THERE: At = (2, ReplicaId(1));

    /// One that has come.
    fn guest() -> Guest {
        let mut guest = Guest::new("k2".to_owned(), false);
        assert!(guest.come(7, OpId(1), HERE));
        guest
    }

    fn write(guest: &mut Guest, op: u64) {
        assert_eq!(guest.ask(OpId(op)), Asked::New);
        guest.begin(OpId(op));
        guest.end(OpId(op), Kind::Write, Status::Ok);
    }

    #[test]
    fn what_was_done_is_answered_again_and_what_is_under_way_once() {
        let mut guest = guest();
        write(&mut guest, 1);
        assert_eq!(guest.ask(OpId(2)), Asked::New);
        guest.begin(OpId(2));
        assert!(guest.come(7, OpId(2), THERE));
        assert_eq!(guest.ask(OpId(1)), Asked::Done(Status::Ok));
        assert_eq!(guest.ask(OpId(2)), Asked::UnderWay);
        assert_eq!(guest.end(OpId(2), Kind::Write, Status::Ok), Some(THERE));
        assert!(guest.is_owed());
        guest.has_all_before(OpId(3));
        assert!(!guest.is_owed());
    }

    #[test]
    fn whoever_came_before_does_not_come_again() {
        let mut guest = guest();
        assert!(guest.come(7, OpId(2), THERE));
        write(&mut guest, 1);
        assert!(!guest.come(7, OpId(1), HERE), "a connection before");
        assert!(!guest.come(6, OpId(9), HERE), "a process before");
        assert_eq!(guest.at(), Some(THERE));
        assert_eq!(
            guest.ask(OpId(1)),
            Asked::Done(Status::Ok),
            "its answers are kept"
        );
        assert!(guest.come(8, OpId(1), HERE), "the next process");
        assert_eq!(guest.ask(OpId(1)), Asked::New, "which numbers anew");
    }

    //= docs/replication.md#H5
    #[test]
    fn without_a_rule_a_test_fails() {
        assert!(Defect::OldWordCounts.fails(whoever_came_before_does_not_come_again));
        assert!(Defect::AnswersForgotten.fails(what_was_done_is_answered_again_and_what_is_under_way_once));
    }

    #[test]
    fn answers_do_not_pile_up_behind_one_request() {
        let mut guest = guest();
        assert_eq!(guest.ask(OpId(1)), Asked::New);
        guest.begin(OpId(1));
        let most = MOST_REQUESTS as u64;
        for op in 2..10 * most {
            write(&mut guest, op);
            assert!(guest.done.len() <= MOST_REQUESTS && guest.told.len() <= MOST_REQUESTS);
        }
        // The last ones may not have arrived. What it does not ask again it has.
        assert!(guest.done.contains_key(&OpId(9 * most + 1)));
        for (next, attempt) in (10 * most..).zip(2..20) {
            assert!(guest.come(7, OpId(attempt), THERE));
            assert_eq!(guest.ask(OpId(1)), Asked::UnderWay);
            assert_eq!(guest.ask(OpId(next - 1)), Asked::Done(Status::Ok));
            write(&mut guest, next);
            assert!(guest.done.len() <= 2);
        }
    }

    #[test]
    fn numbers_that_make_no_sense_do_no_harm() {
        let mut guest = guest();
        write(&mut guest, u64::MAX);
        assert_eq!(guest.ask(OpId(u64::MAX)), Asked::Done(Status::Ok));
        write(&mut guest, 0);
        write(&mut guest, 5);
    }
}
