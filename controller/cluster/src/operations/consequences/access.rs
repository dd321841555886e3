//! Notes on changes to logins, grants and webhooks.

use std::collections::BTreeSet;

use stor_api::kubernetes::CLAIM;
use stor_api::objects::ConsequenceKind::InterruptsIo;
use stor_api::objects::Plan;
use stor_catalogue::{Action, api_token, login, snapshot};

use crate::cluster::ReadView;
use crate::operations::lookup::require_volume;
use crate::operations::{Result, webhook};

pub(super) async fn add(view: &mut ReadView, action: &Action, plan: &mut Plan) -> Result<()> {
    match action {
        Action::EndSession { name } if name.starts_with("user:") => {
            let selected = login::selected_sessions(view.rows(), name).await?.into_iter();
            for actor in selected.map(|one| one.actor).collect::<BTreeSet<_>>() {
                let tokens = api_token::created_by(view.rows(), &actor).await?.join(" ");
                if !tokens.is_empty() {
                    plan.notes.push(format!(
                        "the tokens that {actor} has created stay valid; to revoke them: storctl token delete {tokens}"
                    ));
                }
            }
        }
        Action::SetOidc {
            settings: Some(new), ..
        } if new.client_secret.is_none() => {
            let old = login::provider(view.rows()).await?;
            if old.is_some_and(|(old, _)| old.client_secret.is_some()) {
                plan.notes.push(
                    "the client's secret is removed; logins fail unless the client is public".to_owned(),
                );
            }
        }
        Action::DeleteSnapshot(args) if snapshot::grants(view.rows()).await?.contains_key(&args.snapshot) => {
            plan.notes.push(
                "the snapshot is granted to tenants, which can then create no more volumes from it"
                    .to_owned(),
            );
        }
        Action::GiveVolume(args) => {
            let volume = require_volume(view, &args.name.from).await?;
            if let Some(claim) = volume.properties.get(CLAIM) {
                let message = format!(
                    "Claim {claim} loses volume {}, so its pods can no longer start.",
                    volume.name
                );
                plan.consequences
                    .push(InterruptsIo.because(message).about(volume.row.volume));
            }
        }
        Action::CreateWebhook(spec) => plan.notes.extend(webhook::format_advice(spec)),
        _ => {}
    }
    Ok(())
}
