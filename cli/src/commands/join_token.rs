//! Tokens with which nodes and controllers join: made, shown once, never an argument of a command.

use stor_api::client::Wish;
use stor_api::objects::{JoinToken, JoinTokenSpec, MemberRole};

use crate::context::Context;
use crate::error::Failure;

/// `storctl node token NAME`, `storctl controller token NAME`.
pub(crate) async fn create(context: &Context, role: MemberRole, name: String) -> Result<(), Failure> {
    let spec = JoinTokenSpec { role, name };
    if context.planned(&Wish::CreateJoinToken(&spec)).await? {
        return Ok(());
    }
    let token = context.client.create_join_token(&spec).await?;
    context.out.object(&token, |token| format!("{}\n", token.token))?;
    context.out.remark(&said(&token));
    Ok(())
}

fn said(token: &JoinToken) -> String {
    let (what, program) = match token.role {
        MemberRole::Node => ("node", "stor-satellite run"),
        MemberRole::Controller => ("controller", "stor-controller join"),
    };
    format!(
        "{what} {} can join with it once, until {}: give it to `{program}` in STOR_JOIN_TOKEN, or in a file with \
         --join-token-file",
        token.name, token.expires_at
    )
}
