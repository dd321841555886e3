//! The end of an engine: nobody is left without an answer that was made.

use std::time::Duration;

use stor_replication::time::Time;

use super::event_loop::{HOST_CONNECT, HOST_RECV, HOST_SEND, KIND, LINK_SEND, Shell, now};
use crate::channel::Channel;

/// How long the end waits for the last messages to leave.
const LAST_WORDS: Duration = Duration::from_secs(1);
/// And for guests to say that they know what was done: one that lost its way here has the time to find another.
const LAST_ANSWERS: Duration = Duration::from_secs(5);
/// Between questions whether they do.
const ASK_OWED: Duration = Duration::from_millis(50);

impl Shell {
    /// Waits until every guest knows what was done for it: it would ask the next engine again, and that one do it over what
    /// others have written since.
    //= docs/replication.md#H2
    pub(super) fn last_answers(&mut self) {
        let until = now() + LAST_ANSWERS;
        while self.host.owes() && now() < until {
            self.tend_guests();
            self.ask_owed();
            self.flush_ways();
            let again = now() + ASK_OWED;
            while self.host.owes() && now() < again {
                if !self.wait_for_last(again) {
                    return;
                }
                self.flush_ways();
            }
        }
        if self.host.owes() {
            tracing::warn!(
                "a guest can't be told what was done for it: it may ask the next engine to do it again"
            );
        }
    }

    /// Lets what is queued leave before the process does.
    pub(super) fn last_words(&mut self) {
        let until = now() + LAST_WORDS;
        self.report_due = true;
        self.settle();
        while (self
            .links
            .values()
            .filter_map(|link| link.channel.as_ref())
            .any(Channel::is_sending)
            || self.host.is_sending())
            && now() < until
            && self.wait_for_last(until)
        {}
    }

    /// Takes in what is sent and what guests say, if anything comes until then; clients are not heard any more. `false`: it can't wait.
    fn wait_for_last(&mut self, until: Time) -> bool {
        let mut completions = Vec::new();
        if let Err(error) = self.reactor.wait(Some(until.since(now())), &mut completions) {
            tracing::debug!(%error, "the end comes early");
            return false;
        }
        for completion in completions {
            if let LINK_SEND | HOST_CONNECT | HOST_RECV | HOST_SEND = completion.token & KIND {
                self.complete(completion);
            }
        }
        true
    }
}
