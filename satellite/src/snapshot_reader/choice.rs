//! The choice of a sector's content among the replicas of a snapshot.

use stor_replication::checksum::Verdict;

/// Why a sector has no content that is known to be right.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Gap {
    /// Nothing confirms its content, and nothing contradicts it.
    Unverified,
    /// The replicas differ, and nothing shows which one is right.
    Disputed,
    /// It is damaged on every replica.
    Lost,
}

/// What one snapshot replica has for a sector.
#[derive(Clone, Copy, Debug)]
pub(super) struct Answer<'a> {
    pub(super) data: &'a [u8],
    pub(super) verdict: Verdict,
    /// It got its data from the volume, not from another snapshot replica.
    pub(super) is_witness: bool,
}

/// Returns the best content, or `None` without any answer.
//= docs/dev/replication.md#K8
pub(super) fn choose<'a>(answers: &[Answer<'a>]) -> Option<(&'a [u8], Option<Gap>)> {
    let with = |verdict| answers.iter().filter(move |one| one.verdict == verdict);
    if let Some(verified) = with(Verdict::Verified).next() {
        return Some((verified.data, None));
    }
    // Content that one table rejects is no better where no table covers it.
    let open =
        || with(Verdict::Unverified).filter(|one| with(Verdict::Damaged).all(|bad| bad.data != one.data));
    let witnesses = || open().filter(|one| one.is_witness);
    let has_majority = |one: &&Answer<'_>| {
        let agreeing = witnesses().filter(|other| other.data == one.data).count();
        agreeing > 1 && agreeing * 2 > witnesses().count()
    };
    if let Some(agreed) = witnesses().find(has_majority) {
        return Some((agreed.data, None));
    }
    Some(match open().next() {
        None => (answers.first()?.data, Some(Gap::Lost)),
        Some(first) if open().all(|one| one.data == first.data) => (first.data, Some(Gap::Unverified)),
        Some(first) => (first.data, Some(Gap::Disputed)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_is_right_only_if_a_table_or_two_witnesses_say_so() {
        // Each answer is its content and then: verified, damaged, a witness or a copy.
        for (answers, content, gap) in [
            ("ad bv", "b", None),
            ("aw aw bv", "b", None),
            ("aw aw", "a", None),
            ("bw aw aw", "a", None),
            ("aw", "a", Some(Gap::Unverified)),
            ("aw ac", "a", Some(Gap::Unverified)),
            ("ad bw", "b", Some(Gap::Unverified)),
            ("aw bw", "a", Some(Gap::Disputed)),
            ("aw ac bw", "a", Some(Gap::Disputed)),
            ("aw aw bw bw", "a", Some(Gap::Disputed)),
            ("ad bd", "a", Some(Gap::Lost)),
            ("aw ad", "a", Some(Gap::Lost)),
        ] {
            let parse = |text: &'static str| Answer {
                data: &text.as_bytes()[..1],
                verdict: match &text[1..] {
                    "v" => Verdict::Verified,
                    "d" => Verdict::Damaged,
                    _ => Verdict::Unverified,
                },
                is_witness: !text.ends_with('c'),
            };
            let parsed: Vec<_> = answers.split(' ').map(parse).collect();
            assert_eq!(choose(&parsed), Some((content.as_bytes(), gap)), "{answers}");
        }
    }
}
