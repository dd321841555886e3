//! Remotes: the buckets and directories that hold backups.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_backup::Settings;

use crate::Time;
use crate::context::{Apply, ApplyResult, count, expect_revision};
use crate::db::{Json, Loading, Result, json, malformed, query, statements};
use crate::feature_version::GRANTED_ACCESS;
use crate::feature_version::NAMED_KEYS;
use crate::objects::backup::FORGET_DELETED_BACKUPS;
use crate::objects::{mirror, schedule};
use crate::outcome::{Kind, Object, Outcome};

/// Maximum number of remotes.
const MAX_REMOTES: usize = 256;

statements! {
    REMOTES = "SELECT spec, created, revision FROM remotes WHERE ?1 IS NULL OR name = ?1 ORDER BY name";
    SET_REMOTE = "INSERT INTO remotes (name, spec, created, revision) VALUES (?, ?, ?, ?) \
        ON CONFLICT (name) DO UPDATE SET spec = excluded.spec, revision = excluded.revision";
    DELETE_REMOTE = "DELETE FROM remotes WHERE name = ?";
    FORGET_REMOTE = "DELETE FROM recent_backups WHERE remote = ?";
}

/// A remote.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Remote {
    /// Its settings.
    pub spec: StoredRemoteSpec,
    /// Creation time.
    pub created: Time,
    /// Index of the last entry that changed it.
    pub revision: u64,
}

impl Remote {
    /// Whether a tenant, or a cluster-wide principal, may use the remote.
    pub fn is_granted_to(&self, tenant: Option<&str>) -> bool {
        tenant.is_none_or(|tenant| self.spec.tenants.contains(tenant))
    }
}

impl FromRow<'_, SqliteRow> for Remote {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            // The usual error would quote the secrets.
            spec: json(row, "spec").map_err(|_| malformed("spec", "[redacted]"))?,
            created: row.try_get("created")?,
            revision: row.try_get("revision")?,
        })
    }
}

/// The settings of a remote.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StoredRemoteSpec {
    /// Remote name.
    pub name: String,
    /// Its location and secrets.
    pub settings: Settings,
    /// Rate limit of each storage node.
    pub max_bytes_per_second: Option<u64>,
    /// The tenants that may use it.
    pub tenants: BTreeSet<String>,
}

/// The arguments of [`crate::Action::HandOverBackups`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HandOverBackups {
    /// Remote name.
    pub remote: String,
    /// The tenant that gets the backups.
    pub tenant: String,
    /// Its ID, as read by the proposer.
    pub tenant_id: String,
    /// The ID of the tenant that has made them. `None` if it owns them all.
    pub from: Option<String>,
}

/// The arguments of [`crate::Action::ChangeRemote`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeRemote {
    /// The new settings.
    pub spec: Box<StoredRemoteSpec>,
    /// The revision from which they were derived.
    pub expect: u64,
}

/// The arguments of [`crate::Action::DeleteRemote`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteRemote {
    /// Remote name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// Loads all remotes, ordered by name.
pub fn remotes(conn: &mut SqliteConnection) -> Loading<'_, Vec<Remote>> {
    query(REMOTES, None::<&str>).all(conn)
}

/// Loads a remote by name.
pub fn remote<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Remote>> {
    query(REMOTES, name).optional(conn)
}

impl Apply<'_> {
    /// Loads a remote that the principal may use.
    pub(crate) async fn require_remote(&mut self, name: &str) -> ApplyResult<Remote> {
        let found = remote(self.conn, name).await?;
        let object = Object::new(Kind::Remote, name);
        found
            .filter(|remote| remote.is_granted_to(self.tenant))
            .ok_or_else(|| object.not_found())
    }

    pub(crate) async fn create_remote(&mut self, spec: &StoredRemoteSpec) -> ApplyResult {
        let object = Object::new(Kind::Remote, &spec.name);
        let all = remotes(self.conn).await?;
        if let Some(existing) = all.iter().find(|remote| remote.spec.name == spec.name) {
            if existing.spec == *spec {
                return Ok(Outcome::Unchanged);
            }
            // A restore without the key has left it everything but its secrets.
            let public = spec.settings.without_secrets();
            if self.feature_version >= GRANTED_ACCESS
                && public != spec.settings
                && public == existing.spec.settings
            {
                let settings = spec.settings.clone();
                let completed = StoredRemoteSpec {
                    settings,
                    ..existing.spec.clone()
                };
                return self.change_remote(&completed, existing.revision).await;
            }
            let difference = if existing.spec.settings.url == spec.settings.url {
                "it has other settings".to_owned()
            } else {
                format!("its URL is {}", existing.spec.settings.url)
            };
            return Err(object.exists(difference));
        }
        if all.len() >= MAX_REMOTES {
            let state = format!("cannot be created: the cluster has the maximum of {MAX_REMOTES} remotes");
            return Err(object.wrong_state(state));
        }
        self.store_remote(spec, ("remote-created", "created")).await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn change_remote(&mut self, spec: &StoredRemoteSpec, expect: u64) -> ApplyResult {
        let remote = self.require_remote(&spec.name).await?;
        if remote.spec == *spec {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(
            &Object::new(Kind::Remote, &spec.name),
            Some(expect),
            remote.revision,
        )?;
        let is_rewrapped =
            self.feature_version >= NAMED_KEYS && remote.spec.settings.passphrase != spec.settings.passphrase;
        let verb = if is_rewrapped {
            "given a new passphrase"
        } else {
            "changed"
        };
        self.store_remote(spec, ("remote-changed", verb)).await?;
        // Running jobs get the new settings and rate limit.
        self.touch_all().await?;
        Ok(Outcome::Changed)
    }

    async fn store_remote(
        &mut self,
        spec: &StoredRemoteSpec,
        (event, verb): (&str, &str),
    ) -> ApplyResult<()> {
        for tenant in &spec.tenants {
            self.require_tenant(tenant).await?;
        }
        self.write_remote(spec).await?;
        let message = format!("Remote {} was {verb}.", spec.name);
        self.info(event, &Object::new(Kind::Remote, &spec.name), &message)
            .await
    }

    async fn write_remote(&mut self, spec: &StoredRemoteSpec) -> ApplyResult<()> {
        self.run(SET_REMOTE, (&spec.name, Json(spec), self.at, self.index))
            .await
    }

    pub(crate) async fn hand_over_backups(&mut self, args: &HandOverBackups) -> ApplyResult {
        let Remote {
            mut spec, revision, ..
        } = self.require_remote(&args.remote).await?;
        let tenant = self.require_tenant(&args.tenant).await?;
        if tenant.id != args.tenant_id {
            return Err(Object::new(Kind::Tenant, &args.tenant).wrong_state("was replaced meanwhile"));
        }
        spec.tenants.insert(args.tenant.clone());
        let granted = self.change_remote(&spec, revision).await?;
        match &args.from {
            Some(from) if self.inherit_backups(tenant, from).await? => Ok(Outcome::Changed),
            _ => Ok(granted),
        }
    }

    /// Revokes a tenant's grant of one remote, or of all.
    pub(crate) async fn revoke_remotes(&mut self, tenant: &str, only: Option<&str>) -> ApplyResult<()> {
        for Remote { mut spec, .. } in remotes(self.conn).await? {
            if only.is_none_or(|name| name == spec.name) && spec.tenants.remove(tenant) {
                self.write_remote(&spec).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn delete_remote(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Remote, name);
        let remote = self.require_remote(name).await?;
        expect_revision(&object, expect, remote.revision)?;
        let schedules = schedule::schedules(self.conn).await?;
        if let Some(user) = schedules
            .iter()
            .find(|one| one.spec.remote.as_deref() == Some(name))
        {
            return Err(object.in_use(format!("schedule {} backs up to it", user.name)));
        }
        let mirrors = self.count_mirrors(Some(name)).await?;
        if mirrors > 0 {
            return Err(object.in_use(format!("it has {}", count(mirrors, "mirror"))));
        }
        if let Some(group) = mirror::groups(self.conn)
            .await?
            .iter()
            .find(|one| one.remote == name)
        {
            return Err(object.in_use(format!("it has the {}", group.object())));
        }
        let (jobs, _) = self.count_backup_jobs(Some(name)).await?;
        if jobs > 0 {
            return Err(object.in_use(format!("it has {}", count(jobs, "unfinished job"))));
        }
        self.clear_backup_damage(name, None).await?;
        self.run(FORGET_DELETED_BACKUPS, name).await?;
        for statement in [FORGET_REMOTE, DELETE_REMOTE] {
            self.run(statement, name).await?;
        }
        let message = format!("Remote {name} was deleted. Its backups are kept.");
        self.info("remote-deleted", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}
