//! When a leader hands over because others cannot reach it.
//!
//! Raft only notices a leader that cannot reach its followers. But nodes dial the leader, and followers forward requests
//! to it, so a firewall or a route that fails in that direction leaves a leader that can do nothing.

use std::collections::BTreeSet;

/// What a follower with a vote reports to the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Follower {
    /// Its Raft ID.
    pub id: u64,
    /// Whether it could open a new connection to the leader.
    pub reaches_leader: bool,
    /// The nodes that are asking it for a session, and do not reach the leader.
    pub stranded: BTreeSet<String>,
}

/// Returns the follower that should lead instead. `served` is the number of nodes that reach the leader.
///
/// One follower's word is not enough, because the fault may be its own. After a handover, more nodes or more controllers
/// reach the leader than before, so the leadership does not move back.
pub fn successor(voters: usize, served: usize, followers: &[Follower]) -> Option<u64> {
    let is_majority = |count: usize| count * 2 > voters;
    let is_cut_off = is_majority(followers.iter().filter(|one| !one.reaches_leader).count());
    let candidates = followers.iter().filter(|one| {
        let can_win = is_majority(followers.len() + usize::from(one.reaches_leader));
        can_win && (is_cut_off || one.stranded.len() > served)
    });
    candidates.max_by_key(|one| one.stranded.len()).map(|one| one.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each follower is whether it reaches the leader, and its number of stranded nodes.
    fn decide(voters: usize, served: usize, followers: &[(bool, usize)]) -> Option<u64> {
        let follower = |(&(reaches_leader, stranded), id): (&(bool, usize), u64)| Follower {
            id,
            reaches_leader,
            stranded: (0..stranded).map(|number| format!("s{number}")).collect(),
        };
        successor(
            voters,
            served,
            &followers.iter().zip(1..).map(follower).collect::<Vec<_>>(),
        )
    }

    #[test]
    fn leader_that_most_cannot_reach_hands_over() {
        assert_eq!(decide(3, 0, &[(false, 3), (false, 1)]), Some(1));
        assert_eq!(decide(3, 1, &[(true, 0), (true, 2)]), Some(2));
        assert_eq!(decide(3, 0, &[(true, 1)]), Some(1));
        assert!(decide(3, 3, &[(false, 0), (false, 0)]).is_some());
    }

    #[test]
    fn leader_stays_if_no_follower_would_do_better() {
        assert_eq!(
            decide(3, 3, &[(true, 0), (false, 0)]),
            None,
            "the fault may be that follower's"
        );
        assert_eq!(decide(3, 0, &[(true, 0), (true, 0)]), None, "the nodes are down");
        assert_eq!(
            decide(3, 2, &[(true, 2), (true, 2)]),
            None,
            "as many nodes would be lost"
        );
        assert_eq!(
            decide(3, 0, &[(false, 3)]),
            None,
            "the follower would get no second vote"
        );
        assert_eq!(
            decide(5, 3, &[(false, 0), (false, 0), (true, 0), (true, 0)]),
            None
        );
    }
}
