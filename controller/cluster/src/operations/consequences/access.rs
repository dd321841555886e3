//! Notes on changes to logins and webhooks.

use std::collections::BTreeSet;

use stor_api::objects::Plan;
use stor_catalogue::{Action, api_token, login};

use crate::cluster::ReadView;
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
        Action::CreateWebhook(spec) => plan.notes.extend(webhook::format_advice(spec)),
        _ => {}
    }
    Ok(())
}
