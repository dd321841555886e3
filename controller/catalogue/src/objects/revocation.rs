//! Revocations that outlast a restore of the catalogue.
//!
//! Each grant of access has a fingerprint. When a command ends a grant, its fingerprint joins the revoked keys, which
//! every node stores. A restored catalogue holds all access, learns the later revocations from the nodes, repeats
//! them, and only then resumes the rest.

use std::collections::BTreeMap;

use sqlx::SqliteConnection;
use stor_api::objects::{GroupMapping, Secret};
use stor_replication::ids::SnapshotId;

use crate::context::{Apply, ApplyResult};
use crate::db::{Loading, query, statements};
use crate::objects::target::{self, TargetPhase};
use crate::objects::{api_token, login, recovery, remote, snapshot, tenant, webhook};
use crate::outcome::Outcome;

/// Maximum number of revocations that are remembered. Each adds 32 bytes to the list that every node gets.
const MAX_REVOCATIONS: u32 = 4096;

statements! {
    REVOKED_ACCESS = "SELECT fingerprint FROM revoked_access WHERE lifted <= ? ORDER BY fingerprint";
    SET_REVOKED_ACCESS = "INSERT OR REPLACE INTO revoked_access VALUES (?, ?, ?)";
    FORGET_REVOKED_ACCESS = "DELETE FROM revoked_access WHERE fingerprint = ?";
    /// A recovery stores every fingerprint that matches no grant as a key.
    FORGET_RECOVERED = "DELETE FROM revoked WHERE key = ?";
    TRIM_REVOKED_ACCESS = "DELETE FROM revoked_access WHERE fingerprint IN \
        (SELECT fingerprint FROM revoked_access ORDER BY added DESC, fingerprint LIMIT -1 OFFSET ?)";
    FORGET_LIFTED = "DELETE FROM revoked_access WHERE lifted = 1";
    ACCESS_HELD = "SELECT access_held FROM cluster WHERE access_held > 0";
    SET_ACCESS_HELD = "UPDATE cluster SET access_held = ?";
}

/// One piece of access, by the names that find it.
#[derive(Debug)]
pub(crate) enum Grant {
    Token(String),
    Tenant(String),
    Remote { remote: String, tenant: String },
    Snapshot { id: SnapshotId, tenant: String },
    Initiator { target: String, name: String },
    InitiatorSecret { target: String, name: String },
    Mapping(GroupMapping),
    Webhook(String),
}

/// Grants by their fingerprints.
pub(crate) type Grants = BTreeMap<String, Grant>;

/// Nodes store the result, so the parts of a grant must never change.
fn fingerprint(parts: &[&str]) -> String {
    blake3::hash(parts.join("\0").as_bytes()).to_hex().to_string()
}

/// Loads the fingerprints that nodes must remember. `with_lifted` adds those that they may still report in vain.
pub fn fingerprints(conn: &mut SqliteConnection, with_lifted: bool) -> Loading<'_, Vec<String>> {
    query(REVOKED_ACCESS, with_lifted).values(conn)
}

/// While access is held, loads the index of the restore. What was granted before it may have been revoked.
pub fn held_before(conn: &mut SqliteConnection) -> Loading<'_, Option<u64>> {
    query(ACCESS_HELD, ()).optional_value(conn)
}

pub(crate) fn grants(conn: &mut SqliteConnection) -> Loading<'_, Grants> {
    Box::pin(async move {
        let mut all = Grants::new();
        let mut add = |parts: &[&str], grant| drop(all.insert(fingerprint(parts), grant));
        for token in api_token::tokens(conn, "", u64::MAX).await? {
            add(&["token", &token.id], Grant::Token(token.name));
        }
        for one in tenant::all(conn).await? {
            add(
                &["tenant", &one.spec.name, &one.id],
                Grant::Tenant(one.spec.name.clone()),
            );
        }
        for remote::Remote { spec, .. } in remote::remotes(conn).await? {
            for tenant in &spec.tenants {
                let grant = Grant::Remote {
                    remote: spec.name.clone(),
                    tenant: tenant.clone(),
                };
                add(&["remote", &spec.name, tenant], grant);
            }
        }
        for (id, tenants) in snapshot::grants(conn).await? {
            for tenant in tenants {
                add(
                    &["snapshot", &id.to_string(), &tenant.clone()],
                    Grant::Snapshot { id, tenant },
                );
            }
        }
        let targets = target::targets(conn).await?.into_iter();
        for spec in targets.filter_map(|one| (one.phase != TargetPhase::Deleting).then_some(one.spec)) {
            // Other tenants do not know the volume's ID, so their nodes cannot test guesses of a secret.
            let volume = spec.volume.to_string();
            for (initiator, secret) in &spec.initiators {
                let (target, name) = (spec.name.clone(), initiator.clone());
                if let Some(Secret(secret)) = secret.as_ref().filter(|secret| !secret.is_withheld()) {
                    let (target, name) = (target.clone(), name.clone());
                    add(
                        &["secret", &volume, initiator, secret],
                        Grant::InitiatorSecret { target, name },
                    );
                }
                add(
                    &["initiator", &volume, initiator],
                    Grant::Initiator { target, name },
                );
            }
        }
        if let Some((settings, _)) = login::provider(conn).await? {
            for one in &settings.mappings {
                let (role, tenant) = (one.role.word(), one.tenant.as_deref().unwrap_or_default());
                let parts = ["mapping", &settings.issuer, &one.group, role, tenant];
                add(&parts, Grant::Mapping(one.clone()));
            }
        }
        for webhook::Webhook { spec, .. } in webhook::webhooks(conn).await? {
            add(
                &["webhook", &spec.name, &spec.url.0, &spec.secret.0],
                Grant::Webhook(spec.name.clone()),
            );
        }
        Ok(all)
    })
}

impl Apply<'_> {
    /// Records the grants that a command has ended or made again.
    pub(crate) async fn record_revocations(&mut self, before: &Grants) -> ApplyResult<()> {
        let after = grants(self.conn).await?;
        for ended in before.keys().filter(|key| !after.contains_key(*key)) {
            self.run(SET_REVOKED_ACCESS, (ended, self.index, false)).await?;
        }
        let is_recovering = recovery::must_retain(self.conn).await?;
        for made in after.keys().filter(|key| !before.contains_key(*key)) {
            self.run(FORGET_RECOVERED, made).await?;
            if is_recovering {
                self.run(SET_REVOKED_ACCESS, (made, self.index, true)).await?;
            } else {
                self.run(FORGET_REVOKED_ACCESS, made).await?;
            }
        }
        self.run(TRIM_REVOKED_ACCESS, MAX_REVOCATIONS).await
    }

    /// Ends the grants of a restored catalogue that nodes know as revoked. Returns the `reported` that match none.
    pub(crate) async fn revoke_all_again<'k>(
        &mut self,
        mut reported: Vec<&'k String>,
    ) -> ApplyResult<Vec<&'k String>> {
        let grants = grants(self.conn).await?;
        let mut ended: Vec<_> = reported
            .iter()
            .filter_map(|key| grants.get_key_value(*key))
            .collect();
        // A tenant takes its tokens with it.
        ended.sort_by_key(|(_, grant)| matches!(grant, Grant::Tenant(_)));
        for (fingerprint, grant) in ended {
            self.revoke_again(fingerprint, grant).await?;
        }
        reported.retain(|key| !grants.contains_key(*key));
        Ok(reported)
    }

    async fn revoke_again(&mut self, fingerprint: &str, grant: &Grant) -> ApplyResult<()> {
        let what = match grant {
            Grant::Token(name) => {
                self.delete_api_token(name, None).await?;
                format!("token {name}")
            }
            Grant::Tenant(name) => {
                self.delete_tenant_again(name).await?;
                format!(
                    "tenant {name} (if it still has objects, it stays as a new tenant without access or backups)"
                )
            }
            Grant::Remote { remote, tenant } => {
                self.revoke_remotes(tenant, Some(remote)).await?;
                format!("the grant of remote {remote} to tenant {tenant}")
            }
            Grant::Snapshot { id, tenant } => {
                self.run(snapshot::REVOKE_SNAPSHOTS, (tenant, id)).await?;
                format!("the grant of the snapshot with the ID {id} to tenant {tenant}")
            }
            Grant::Initiator { target, name } => {
                self.lock_out_initiator(target, name, true).await?;
                format!("initiator {name} of target {target}")
            }
            Grant::InitiatorSecret { target, name } => {
                self.lock_out_initiator(target, name, false).await?;
                format!(
                    "the secret of {name} (set a new one with `storctl target set {target} --rotate-secret {name}`)"
                )
            }
            Grant::Mapping(mapping) => {
                self.unmap(|one| one == mapping).await?;
                self.run(login::DELETE_USER_SESSIONS, ()).await?;
                format!("the mapping of group {}", mapping.group)
            }
            Grant::Webhook(name) => {
                self.delete_webhook(name, None).await?;
                format!("webhook {name}")
            }
        };
        self.run(SET_REVOKED_ACCESS, (fingerprint, self.index, false))
            .await?;
        let message = format!("This was revoked after the catalogue's backup, and is revoked again: {what}.");
        let object = self.cluster().await?;
        self.warn("access-revoked-again", &object, &message).await
    }

    pub(crate) async fn hold_access(&mut self) -> ApplyResult<()> {
        // What the backup has granted again may have been revoked once more.
        self.run(FORGET_LIFTED, ()).await?;
        self.run(SET_ACCESS_HELD, self.index).await
    }

    pub(crate) async fn resume_access(&mut self) -> ApplyResult {
        if held_before(self.conn).await?.is_none() {
            return Ok(Outcome::Unchanged);
        }
        self.run(SET_ACCESS_HELD, 0_u64).await?;
        self.touch_all().await?;
        let object = self.cluster().await?;
        let message = "The tokens, logins, initiators and webhooks of the restored catalogue work again.";
        self.info("access-resumed", &object, message).await?;
        Ok(Outcome::Changed)
    }
}
