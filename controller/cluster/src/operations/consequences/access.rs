//! Notes on changes to logins, tenants, grants and webhooks.

use std::collections::BTreeSet;

use stor_api::objects::ConsequenceKind::InterruptsIo;
use stor_api::objects::{DEFAULT_SECTOR_SIZE, Plan};
use stor_api::size;
use stor_catalogue::{Action, api_token, login, pool, snapshot, tenant};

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
            if let Some(claim) = volume.claim() {
                let message = format!(
                    "Claim {claim} loses volume {}, so its pods can no longer start.",
                    volume.name
                );
                plan.consequences
                    .push(InterruptsIo.because(message).about(volume.row.volume));
            }
        }
        Action::CreateTenant(spec) => plan.notes.extend(lockouts(view, spec).await?),
        Action::ChangeTenant(args) => plan.notes.extend(lockouts(view, &args.spec).await?),
        Action::CreateWebhook(spec) => plan.notes.extend(webhook::format_advice(spec)),
        _ => {}
    }
    Ok(())
}

/// The settings that keep a tenant from creating something. They are allowed, because a pool may be created later, and a
/// low quota is how growth is stopped.
async fn lockouts(view: &mut ReadView, spec: &tenant::StoredTenantSpec) -> Result<Vec<String>> {
    let (name, pools) = (&spec.name, pool::pools(view.rows()).await?);
    let is_missing = |wanted: &&String| pools.iter().all(|pool| pool.spec.name != **wanted);
    let missing: Vec<_> = spec.pools.iter().filter(is_missing).collect();
    let effect = if missing.len() == spec.pools.len() {
        format!(", so tenant {name} cannot create volumes")
    } else {
        String::new()
    };
    let mut notes = Vec::from_iter(
        missing
            .iter()
            .map(|pool| format!("no node has a pool {pool}{effect}")),
    );
    let used = tenant::tenant(view.rows(), name).await?;
    let [bytes, volumes, snapshots] = used.map_or_default(|row| [row.bytes, row.volumes, row.snapshots]);
    // The smallest volume has one sector.
    if let Some(quota) = spec
        .max_bytes
        .filter(|quota| *quota < bytes + u64::from(DEFAULT_SECTOR_SIZE))
    {
        let [quota, bytes] = [quota, bytes].map(size::format);
        notes.push(format!(
            "tenant {name} has {bytes} of volumes, so with a quota of {quota} it can neither create nor grow one"
        ));
    }
    for (kind, count, quota) in [
        ("volumes", volumes, spec.max_volumes),
        ("snapshots", snapshots, spec.max_snapshots),
    ] {
        if let Some(quota) = quota.filter(|quota| *quota <= count) {
            notes.push(format!(
                "tenant {name} has reached the quota for {kind} ({count} of {quota}), and cannot create more"
            ));
        }
    }
    Ok(notes)
}
