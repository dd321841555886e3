//! `storctl controller rotate-authority`: CA rotation. A new CA reissues all certificates while the cluster
//! keeps running.

use clap::Args;
use stor_api::calls;
use stor_api::objects::Authority;

use crate::context::Context;
use crate::error::Failure;
use crate::output::Done;
use crate::wait::{self, GoalState};

/// Arguments of `controller rotate-authority`.
#[derive(Debug, Args)]
pub(crate) struct RotateArgs {
    /// Finish the rotation: stop trusting the previous CA, so that its key no longer grants access
    #[arg(long)]
    finish: bool,
    /// With --finish: finish even if controllers, nodes or tokens still use the previous CA; they must rejoin
    /// or be reissued
    #[arg(long, requires = "finish")]
    force: bool,
}

pub(super) async fn rotate(context: &Context, args: &RotateArgs) -> Result<(), Failure> {
    if args.finish {
        return finish(context, args.force).await;
    }
    let client = &context.client;
    let request = context.prepare(calls::succeed_authority()).await?;
    let before = client.authority().await?;
    if before.former.is_none() {
        context.confirm(
            "Every controller and node will get a new certificate. Attached volumes are not interrupted.",
            "storctl controller rotate-authority",
        )?;
        request.send().await?;
    }
    if !context.no_wait {
        wait_for_certificates(context).await?;
    }
    let ca = client.authority().await?;
    context.out.object(&ca, render_status)
}

/// Waits until every controller and node has the current certificate and trust bundle.
async fn wait_for_certificates(context: &Context) -> Result<(), Failure> {
    wait::until(context, "certificate update", async || {
        let ca = context.client.authority().await?;
        if ca.behind.is_empty() {
            return Ok(GoalState::Done(()));
        }
        Ok(GoalState::Pending(pending_members(&ca), None))
    })
    .await
    .map_err(|failure| {
        failure.help(
            "the rotation continues in the background; repeat the command to see its progress. Bring \
             offline members online or remove them, or use --finish --force to finish without them",
        )
    })
}

fn pending_members(ca: &Authority) -> String {
    let members = ca
        .behind
        .iter()
        .map(|member| format!("{} {}", member.object.replace('/', " "), member.reason));
    members.collect::<Vec<_>>().join(", ")
}

async fn finish(context: &Context, force: bool) -> Result<(), Failure> {
    let request = context.prepare(calls::drop_former_authority(force)).await?;
    if force && context.asks() {
        context.confirm(
            "Controllers and nodes without a new certificate will have to rejoin, and tokens that pin the \
             previous CA will stop working.",
            "storctl controller rotate-authority --finish --force",
        )?;
    }
    request.send().await?;
    if !force && !context.no_wait {
        wait_for_certificates(context).await?;
    }
    let fingerprint = context.client.authority().await?.fingerprint;
    context.out.done(
        &Done::new("authority", &fingerprint, "alone"),
        &format!(
            "CA rotation complete; only CA {} is trusted",
            short_fingerprint(&fingerprint)
        ),
    )
}

/// Shortens a fingerprint to a prefix that is long enough to distinguish two CAs.
fn short_fingerprint(fingerprint: &str) -> &str {
    fingerprint.get(..12).unwrap_or(fingerprint)
}

fn render_status(ca: &Authority) -> String {
    let Some(previous) = &ca.former else {
        return format!(
            "certificates are issued by CA {}, the only trusted CA\n",
            short_fingerprint(&ca.fingerprint)
        );
    };
    let mut text = format!(
        "certificates are issued by CA {}; the previous CA {} is still trusted\n",
        short_fingerprint(&ca.fingerprint),
        short_fingerprint(previous)
    );
    if !ca.behind.is_empty() {
        text.extend([format!("not updated yet: {}\n", pending_members(ca))]);
    }
    if !ca.tokens.is_empty() {
        text.extend([format!(
            "tokens that pin the previous CA: {}; run `storctl token renew` wherever they are used\n",
            ca.tokens.join(", ")
        )]);
    }
    if !ca.tenants.is_empty() {
        text.extend([format!(
            "tenants whose join token pins the previous CA: {}; run `storctl tenant join-token NAME` for \
             each\n",
            ca.tenants.join(", ")
        )]);
    }
    text.push_str(
        "replace any distributed copies of ca.pem, then finish with: storctl controller rotate-authority \
         --finish\n",
    );
    text
}

#[cfg(test)]
mod tests {
    use stor_api::objects::AuthorityBehind;

    use super::*;

    #[test]
    fn status_lists_the_remaining_rotation_steps() {
        let mut ca = Authority {
            fingerprint: "0a1b2c3d4e5f60718293".into(),
            former: None,
            behind: Vec::new(),
            tokens: Vec::new(),
            tenants: Vec::new(),
        };
        let finished = render_status(&ca);
        ca.former = Some("f0e1d2c3b4a5968778".into());
        ca.tokens = vec!["backup".into(), "ci".into()];
        ca.tenants = vec!["kc1".into()];
        ca.behind.push(AuthorityBehind {
            object: "node/s3".into(),
            reason: "is not connected".into(),
        });
        insta::assert_snapshot!(format!("{finished}\n{}", render_status(&ca)));
    }
}
