//! `storctl controller rotate-authority`: all certificates anew, by another authority, while everything goes on.

use clap::Args;
use stor_api::client::Wish;
use stor_api::objects::Authority;

use crate::context::Context;
use crate::error::Failure;
use crate::output::{Done, confirm};
use crate::wait::{self, Look};

/// What the command is told.
#[derive(Debug, Args)]
pub(crate) struct RotateArgs {
    /// Stop believing the former authority: its key, wherever it is, is worth nothing then
    #[arg(long)]
    finish: bool,
    /// With --finish: also while somebody needs it, who has to join again or gets another token
    #[arg(long, requires = "finish")]
    force: bool,
}

pub(super) async fn rotate(context: &Context, args: &RotateArgs) -> Result<(), Failure> {
    if args.finish {
        return finish(context, args.force).await;
    }
    let client = &context.client;
    if context.planned(&Wish::SucceedAuthority).await? {
        return Ok(());
    }
    let before = client.authority().await?;
    if before.former.is_none() {
        if !context.yes {
            confirm(
                "Every controller and node gets a new certificate; what is in use goes on.",
                "storctl controller rotate-authority",
            )?;
        }
        client.succeed_authority().await?;
    }
    if !context.no_wait {
        certificates(context).await?;
    }
    let now = client.authority().await?;
    context.out.object(&now, told)
}

/// Waits until everybody shows and believes what the cluster does.
async fn certificates(context: &Context) -> Result<(), Failure> {
    wait::until(context, "the certificates", async || {
        let now = context.client.authority().await?;
        if now.behind.is_empty() {
            return Ok(Look::Done(()));
        }
        Ok(Look::Pending(behind(&now), None))
    })
    .await
    .map_err(|failure| {
        failure.help(
            "the cluster goes on with it: repeat the command to see how far it is. Bring back who is away, or take it out of \
             the cluster; --finish --force goes on without",
        )
    })
}

fn behind(now: &Authority) -> String {
    let each = now
        .behind
        .iter()
        .map(|one| format!("{} {}", one.object.replace('/', " "), one.reason));
    each.collect::<Vec<_>>().join(", ")
}

async fn finish(context: &Context, force: bool) -> Result<(), Failure> {
    let wish = Wish::DropFormerAuthority { force };
    if context.planned(&wish).await? {
        return Ok(());
    }
    if force && !context.yes {
        confirm(
            "Who has no new certificate has to join again, and tokens that name the former authority are of no use.",
            "storctl controller rotate-authority --finish --force",
        )?;
    }
    context.client.drop_former_authority(force).await?;
    if !force && !context.no_wait {
        certificates(context).await?;
    }
    let fingerprint = context.client.authority().await?.fingerprint;
    context.out.done(
        &Done::new("authority", &fingerprint, "alone"),
        &format!("everybody believes authority {} alone", short(&fingerprint)),
    )
}

/// Enough to tell two apart.
fn short(fingerprint: &str) -> &str {
    fingerprint.get(..12).unwrap_or(fingerprint)
}

fn told(now: &Authority) -> String {
    let Some(former) = &now.former else {
        return format!(
            "certificates are of authority {}, the only one\n",
            short(&now.fingerprint)
        );
    };
    let mut text = format!(
        "certificates are of authority {}; {} is believed as well\n",
        short(&now.fingerprint),
        short(former)
    );
    if !now.behind.is_empty() {
        text.extend([format!("not there yet: {}\n", behind(now))]);
    }
    if !now.tokens.is_empty() {
        text.extend([format!(
            "tokens that name the former one: {}; where each is used: storctl token renew\n",
            now.tokens.join(", ")
        )]);
    }
    if !now.tenants.is_empty() {
        text.extend([format!(
            "tenants whose nodes join by the former one: {}; for each: storctl tenant join-token NAME\n",
            now.tenants.join(", ")
        )]);
    }
    text.push_str(
        "then, and where ca.pem was handed out after giving out the new one: storctl controller rotate-authority --finish\n",
    );
    text
}

#[cfg(test)]
mod tests {
    use stor_api::objects::AuthorityBehind;

    use super::*;

    #[test]
    fn what_is_left_to_do_is_said() {
        let mut now = Authority {
            fingerprint: "0a1b2c3d4e5f60718293".into(),
            former: None,
            behind: Vec::new(),
            tokens: Vec::new(),
            tenants: Vec::new(),
        };
        let alone = told(&now);
        now.former = Some("f0e1d2c3b4a5968778".into());
        now.tokens = vec!["backup".into(), "ci".into()];
        now.tenants = vec!["kc1".into()];
        now.behind.push(AuthorityBehind {
            object: "node/s3".into(),
            reason: "is not connected".into(),
        });
        insta::assert_snapshot!(format!("{alone}\n{}", told(&now)));
    }
}
