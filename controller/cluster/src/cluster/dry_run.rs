//! Dry runs: commands are applied in a transaction that is rolled back.
//!
//! That borrows the only write connection. Each dry run holds a read view, so their number has the limit of those.

use stor_catalogue::{Action, Command, Loading, Rehearsal, Reply};

use super::{ReadView, now};

impl ReadView {
    /// Returns the reply that the caller would get by proposing `action` now. Cancel-safe.
    pub fn check<'a>(&'a mut self, action: &'a Action) -> Loading<'a, Reply> {
        Box::pin(async move {
            let command = self.command(action);
            let trial = self.raft.rehearse(move |conn, index| {
                Box::pin(async move { stor_catalogue::apply(conn, index, &command).await })
            });
            let reply = trial.await?;
            self.conclude(action.required_version(), reply).await
        })
    }

    /// Like [`Self::check`] for several commands, with what they would do to volumes.
    pub(crate) async fn rehearse(&mut self, actions: &[Action]) -> sqlx::Result<Rehearsal> {
        let commands = actions.iter().map(|action| self.command(action)).collect();
        let trial = self
            .raft
            .rehearse(move |conn, index| stor_catalogue::rehearse(conn, index, commands));
        let Rehearsal { states, reply } = trial.await?;
        let required = actions.iter().map(Action::required_version).max();
        let reply = self.conclude(required.unwrap_or(0), reply).await?;
        Ok(Rehearsal { states, reply })
    }

    /// Whether a dry run was rejected by a newer catalogue than this view has. A new draft may then pass.
    pub(crate) fn is_overtaken(&self) -> bool {
        self.is_overtaken
    }

    fn command(&self, action: &Action) -> Command {
        Command {
            at: now(),
            principal: self.principal.clone(),
            action: action.clone(),
        }
    }

    async fn conclude(&mut self, required: u32, reply: Reply) -> sqlx::Result<Reply> {
        self.is_overtaken = reply.is_err() && *self.raft.applied().borrow() != self.applied;
        self.gate(required, reply).await
    }
}
