//! Stored sessions, and the settings of the OpenID provider.

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_api::objects::{GroupMapping, OidcSettings};

use crate::Time;
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Json, Loading, Result, json, malformed, query, statements};
use crate::objects::api_token::{self, Role};
use crate::objects::revocation;
use crate::outcome::{Kind, Object, Outcome};

/// Maximum number of sessions, in all and of one user or token. A new one ends the oldest.
const MAX_SESSIONS: u32 = 4096;
const MAX_SESSIONS_PER_ACTOR: u32 = 32;

statements! {
    OIDC = "SELECT settings, revision FROM oidc";
    SET_OIDC = "INSERT OR REPLACE INTO oidc VALUES (1, ?, ?)";
    DELETE_OIDC = "DELETE FROM oidc";
    SESSION = "SELECT session FROM sessions WHERE id = ?";
    SESSIONS = "SELECT session FROM sessions WHERE session ->> 'expires' > ? ORDER BY id";
    INSERT_SESSION = "INSERT INTO sessions VALUES (?, ?)";
    DELETE_SESSION = "DELETE FROM sessions WHERE id = ?1 OR session ->> 'parent' = ?1";
    SESSIONS_OF_SUBJECT = "SELECT session FROM sessions WHERE session ->> 'subject' = ?1 \
        OR session ->> 'subject' IS NULL AND session ->> 'actor' = ?2";
    pub(crate) DELETE_USER_SESSIONS = "DELETE FROM sessions WHERE session ->> 'provider' IS NOT NULL";
    /// Deletes the sessions that have expired at `?1`, and all but the newest `?3` of actor `?2` or of everyone.
    TRIM_SESSIONS = "DELETE FROM sessions WHERE session ->> 'expires' <= ?1 OR id IN (SELECT id FROM sessions \
        WHERE ?2 IS NULL OR session ->> 'actor' = ?2 ORDER BY session ->> 'created' DESC, id LIMIT -1 OFFSET ?3)";
}

/// A session. It is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// Its public ID, which has the form of a token's.
    pub id: String,
    /// Hash of its secret.
    pub secret: String,
    /// The name in the audit log: `user NAME` or `token NAME`.
    pub actor: String,
    /// The role at the login.
    pub role: Role,
    /// The tenant, for [`Role::Tenant`].
    pub tenant: Option<String>,
    /// Only the web console accepts the secret.
    pub is_console: bool,
    /// ID of the token or session that opened this one, and with which it ends.
    pub parent: Option<String>,
    /// For a user: the revision of the provider's settings that gave the role.
    pub provider: Option<u64>,
    /// Time of the login.
    pub created: Time,
    /// Expiry time.
    pub expires: Time,
    /// For a user: the provider's subject ID, which survives a change of the name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// The user's email address, if the provider has not verified it. It grants nothing, and only helps to find the
    /// session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unverified_email: Option<String>,
}

impl Session {
    fn is_selected_by(&self, selector: &str) -> bool {
        match selector.split_once(':') {
            Some(("subject", id)) => self.subject.as_deref() == Some(id),
            Some(("user", user)) => {
                let name = self.actor.split_once(' ').map(|(_, name)| name);
                let mut names = name.into_iter().chain(self.unverified_email.as_deref());
                names.any(|name| name.eq_ignore_ascii_case(user))
            }
            _ => self.id == selector,
        }
    }

    /// Whether this session may do something that `other` may not.
    fn exceeds(&self, other: &Self) -> bool {
        self.role > other.role || self.tenant != other.tenant && other.role < Role::Operator
    }
}

impl FromRow<'_, SqliteRow> for Session {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        json(row, "session")
    }
}

/// Loads a session, even if it has expired.
pub fn session<'a>(conn: &'a mut SqliteConnection, id: &'a str) -> Loading<'a, Option<Session>> {
    query(SESSION, id).optional(conn)
}

/// Loads the sessions that have not expired at `now`, ordered by ID.
pub fn sessions<'a>(conn: &'a mut SqliteConnection, now: &'a Time) -> Loading<'a, Vec<Session>> {
    query(SESSIONS, now).all(conn)
}

/// Loads the sessions that the selector of [`crate::Action::EndSession`] covers, even if they have expired. A user's
/// sessions include those under an earlier name.
pub async fn selected_sessions(conn: &mut SqliteConnection, selector: &str) -> Result<Vec<Session>> {
    let all = sessions(conn, &Time::default()).await?.into_iter();
    let (mut selected, mut others): (Vec<_>, Vec<_>) = all.partition(|one| one.is_selected_by(selector));
    if selector.starts_with("user:") {
        others.retain(|other| {
            other.subject.is_some() && selected.iter().any(|one| one.subject == other.subject)
        });
        selected.append(&mut others);
    }
    Ok(selected)
}

/// Loads the provider's settings and their revision.
pub fn provider(conn: &mut SqliteConnection) -> Loading<'_, Option<(OidcSettings, u64)>> {
    Box::pin(async move {
        let Some(row) = query(OIDC, ()).optional_row(conn).await? else {
            return Ok(None);
        };
        // The usual error would quote the secret.
        let settings = json(&row, "settings").map_err(|_| malformed("settings", "[redacted]"))?;
        Ok(Some((settings, row.try_get("revision")?)))
    })
}

impl Apply<'_> {
    pub(crate) async fn log_in(&mut self, new: &Session) -> ApplyResult {
        let has_basis = match &new.parent {
            Some(id) => {
                api_token::token_by_id(self.conn, id).await?.is_some()
                    || session(self.conn, id).await?.is_some()
            }
            None => provider(self.conn)
                .await?
                .is_some_and(|(_, revision)| new.provider == Some(revision)),
        };
        let is_taken = session(self.conn, &new.id).await?.is_some()
            || api_token::token_by_id(self.conn, &new.id).await?.is_some();
        if !has_basis || is_taken {
            let state = "was not opened, because the access has changed meanwhile; log in again";
            return Err(Object::new(Kind::Session, &new.id).wrong_state(state));
        }
        if new.parent.is_none() && revocation::held_before(self.conn).await?.is_some() {
            let state =
                "was not opened, because logins wait for the recovery of the catalogue; try again soon";
            return Err(Object::new(Kind::Session, &new.id).wrong_state(state));
        }
        if let Some(tenant) = &new.tenant {
            self.require_tenant(tenant).await?;
        }
        // The provider has just said what the user may do, which is fresher than what it said to earlier sessions.
        if let (Some(subject), None) = (&new.subject, &new.parent) {
            let earlier: Vec<Session> = query(SESSIONS_OF_SUBJECT, (subject, &new.actor))
                .all(self.conn)
                .await?;
            for outdated in earlier.into_iter().filter(|one| one.exceeds(new)) {
                self.run(DELETE_SESSION, outdated.id).await?;
            }
        }
        for (actor, limit) in [(Some(&new.actor), MAX_SESSIONS_PER_ACTOR), (None, MAX_SESSIONS)] {
            self.run(TRIM_SESSIONS, (self.at, actor, limit - 1)).await?;
        }
        self.run(INSERT_SESSION, (&new.id, Json(&new))).await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn end_session(&mut self, id: &str) -> ApplyResult {
        let found = selected_sessions(self.conn, id).await?;
        if found.is_empty() {
            return Err(Object::new(Kind::Session, id).not_found());
        }
        for one in found {
            self.run(DELETE_SESSION, one.id).await?;
        }
        Ok(Outcome::Changed)
    }

    /// A change ends the sessions of all users, whose roles come from the old settings.
    pub(crate) async fn set_oidc(
        &mut self,
        settings: Option<&OidcSettings>,
        expect: Option<u64>,
    ) -> ApplyResult {
        let (old, revision) = provider(self.conn).await?.unzip();
        if old.as_ref() == settings {
            return Ok(Outcome::Unchanged);
        }
        let object = Object::new(Kind::Cluster, "login");
        expect_revision(&object, expect, revision.unwrap_or_default())?;
        for mapping in settings.map_or(&[][..], |new| &new.mappings) {
            if let Some(tenant) = &mapping.tenant {
                self.require_tenant(tenant).await?;
            }
        }
        self.store_oidc(settings).await?;
        self.run(DELETE_USER_SESSIONS, ()).await?;
        Ok(Outcome::Changed)
    }

    /// Removes some mappings. The caller ends the sessions that they have opened.
    pub(crate) async fn unmap(&mut self, is_removed: impl Fn(&GroupMapping) -> bool) -> ApplyResult<()> {
        let Some((mut settings, _)) = provider(self.conn).await? else {
            return Ok(());
        };
        settings.mappings.retain(|mapping| !is_removed(mapping));
        self.store_oidc(Some(&settings)).await
    }

    async fn store_oidc(&mut self, settings: Option<&OidcSettings>) -> ApplyResult<()> {
        match settings {
            Some(new) => self.run(SET_OIDC, (Json(new), self.index)).await,
            None => self.run(DELETE_OIDC, ()).await,
        }
    }
}
