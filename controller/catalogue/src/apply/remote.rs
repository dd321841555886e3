//! Creation, change and deletion of remotes.

use super::node::count;
use super::{Apply, ApplyResult, expect_revision};
use crate::backup::{self, Remote};
use crate::command::StoredRemoteSpec;
use crate::db::Json;
use crate::feature_version::BACKUPS;
use crate::outcome::{Kind, Object, Outcome};
use crate::{schedule, sql};

/// Maximum number of remotes.
const MAX_REMOTES: usize = 256;

impl Apply<'_> {
    /// Loads a remote that the principal may use.
    pub(super) async fn require_remote(&mut self, name: &str) -> ApplyResult<Remote> {
        let found = backup::remote(self.conn, name).await?;
        let object = Object::new(Kind::Remote, name);
        found
            .filter(|remote| remote.is_granted_to(self.tenant))
            .ok_or_else(|| object.not_found())
    }

    pub(super) async fn create_remote(&mut self, spec: &StoredRemoteSpec) -> ApplyResult {
        let object = Object::new(Kind::Remote, &spec.name);
        self.require_feature_version(BACKUPS, &object)?;
        let all = backup::remotes(self.conn).await?;
        if let Some(existing) = all.iter().find(|remote| remote.spec.name == spec.name) {
            if existing.spec == *spec {
                return Ok(Outcome::Unchanged);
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

    pub(super) async fn change_remote(&mut self, spec: &StoredRemoteSpec, expect: u64) -> ApplyResult {
        let remote = self.require_remote(&spec.name).await?;
        if remote.spec == *spec {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(
            &Object::new(Kind::Remote, &spec.name),
            Some(expect),
            remote.revision,
        )?;
        self.store_remote(spec, ("remote-changed", "changed")).await?;
        if !self.dry_run {
            // Running jobs get the new settings and rate limit.
            self.touch_all().await?;
        }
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
        if self.dry_run {
            return Ok(());
        }
        self.write_remote(spec).await?;
        let message = format!("Remote {} was {verb}.", spec.name);
        self.info(event, &Object::new(Kind::Remote, &spec.name), &message)
            .await
    }

    async fn write_remote(&mut self, spec: &StoredRemoteSpec) -> ApplyResult<()> {
        self.run(sql::SET_REMOTE, (&spec.name, Json(spec), self.at, self.index))
            .await
    }

    /// Revokes the grants of a deleted tenant, so that a new tenant with its name does not get its backups.
    pub(super) async fn revoke_remotes(&mut self, tenant: &str) -> ApplyResult<()> {
        for Remote { mut spec, .. } in backup::remotes(self.conn).await? {
            if spec.tenants.remove(tenant) {
                self.write_remote(&spec).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete_remote(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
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
        let (jobs, _) = self.count_backup_jobs(Some(name)).await?;
        if jobs > 0 {
            return Err(object.in_use(format!("it has {}", count(jobs, "unfinished job"))));
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.clear_backup_damage(name, None).await?;
        for statement in [sql::schedules::FORGET_REMOTE, sql::DELETE_REMOTE] {
            self.run(statement, name).await?;
        }
        let message = format!("Remote {name} was deleted. Its backups are kept.");
        self.info("remote-deleted", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}
