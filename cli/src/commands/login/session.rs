//! The `storctl session` commands: the logins of users and of the web console.

use clap::Subcommand;
use stor_api::calls;
use stor_api::objects::Session;

use crate::context::Context;
use crate::duration::short_time;
use crate::error::{Exit, Failure};
use crate::output::Done;
use crate::output::table::Table;
use crate::parse;

/// Subcommands of `storctl session`.
#[derive(Debug, Subcommand)]
pub(crate) enum SessionVerb {
    /// List the sessions that have not expired
    List,
    /// Revoke a session immediately
    Delete {
        /// Session ID
        #[arg(required_unless_present = "user", conflicts_with = "user", value_parser = parse::existing)]
        id: Option<String>,
        /// Revoke all sessions of this user, by name or unverified address
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
}

/// Runs a `storctl session` subcommand.
pub(crate) async fn run(context: &Context, verb: SessionVerb) -> Result<(), Failure> {
    let SessionVerb::Delete { id, user } = verb else {
        return context
            .out
            .list(context.client.sessions().await?, "no sessions found", table);
    };
    let (name, label, call) = match (id, user) {
        (Some(id), _) => (id.clone(), format!("session {id}"), calls::delete_session(&id)),
        (None, Some(user)) => (
            user.clone(),
            format!("the sessions of {user}"),
            calls::delete_sessions_of(&user),
        ),
        (None, None) => return Err(Failure::new(Exit::Usage, "give a session ID or --user")),
    };
    context.send(call).await?;
    context.out.done(
        &Done::new("session", &name, "deleted"),
        &format!("revoked {label}"),
    )
}

fn table(sessions: &[Session]) -> Table {
    table! { session in sessions;
        "ID" left => session.id.clone(),
        "USER" left => session.label(),
        "ROLE" left => session.role.clone(),
        "TENANT" left => session.tenant.as_deref().unwrap_or("-"),
        "KIND" left => session.kind.clone(),
        "CREATED" left => short_time(&session.created),
        "EXPIRES" left => short_time(&session.expires_at),
    }
}
