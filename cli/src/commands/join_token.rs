//! Join tokens for nodes and controllers. A token is printed once, when it is created, and is never passed as
//! a command-line argument.

use stor_api::calls;
use stor_api::objects::{JoinToken, JoinTokenSpec, MemberRole};

use crate::context::Context;
use crate::error::Failure;

/// Implements `storctl node token NAME` and `storctl controller token NAME`.
pub(crate) async fn create(context: &Context, role: MemberRole, name: String) -> Result<(), Failure> {
    let spec = JoinTokenSpec { role, name };
    let token = context.send(calls::create_join_token(&spec)).await?;
    context.out.object(&token, |token| format!("{}\n", token.token))?;
    context.out.remark(&usage_hint(&token));
    Ok(())
}

fn usage_hint(token: &JoinToken) -> String {
    let (kind, program) = match token.role {
        MemberRole::Node => ("node", "stor-satellite run"),
        MemberRole::Controller => ("controller", "stor-controller join"),
    };
    format!(
        "{kind} {} can use this token once, until {}; pass it to `{program}` in STOR_JOIN_TOKEN, or in a \
         file with --join-token-file",
        token.name, token.expires_at
    )
}
