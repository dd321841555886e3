//! Statements for sessions and the OpenID provider.

use crate::db::statements;

statements! {
    pub(crate) OIDC = "SELECT settings, revision FROM oidc";
    pub(crate) SET_OIDC = "INSERT OR REPLACE INTO oidc VALUES (1, ?, ?)";
    pub(crate) DELETE_OIDC = "DELETE FROM oidc";
    pub(crate) SESSION = "SELECT session FROM sessions WHERE id = ?";
    pub(crate) SESSIONS = "SELECT session FROM sessions WHERE session ->> 'expires' > ? ORDER BY id";
    pub(crate) INSERT_SESSION = "INSERT INTO sessions VALUES (?, ?)";
    pub(crate) DELETE_SESSION = "DELETE FROM sessions WHERE id = ?1 OR session ->> 'parent' = ?1";
    /// Keeps the newest `?` logins and logouts in the audit log.
    pub(crate) TRIM_AUDITED_LOGINS = "DELETE FROM audit WHERE seq IN (SELECT seq FROM audit \
        WHERE change LIKE 'log-in %' OR change LIKE 'end-session %' AND request LIKE '%/own-session%' \
        ORDER BY seq DESC LIMIT -1 OFFSET ?)";
    pub(crate) DELETE_SESSIONS = "DELETE FROM sessions";
    pub(crate) DELETE_USER_SESSIONS = "DELETE FROM sessions WHERE session ->> 'provider' IS NOT NULL";
    /// Deletes the sessions that have expired at `?1`, and all but the newest `?3` of actor `?2` or of everyone.
    pub(crate) TRIM_SESSIONS = "DELETE FROM sessions WHERE session ->> 'expires' <= ?1 OR id IN (SELECT id FROM sessions \
        WHERE ?2 IS NULL OR session ->> 'actor' = ?2 ORDER BY session ->> 'created' DESC, id LIMIT -1 OFFSET ?3)";
}
