//! Statements for sessions and the OpenID provider.

statements! {
    OIDC = "SELECT settings, revision FROM oidc";
    SET_OIDC = "INSERT OR REPLACE INTO oidc VALUES (1, ?, ?)";
    DELETE_OIDC = "DELETE FROM oidc";
    SESSION = "SELECT session FROM sessions WHERE id = ?";
    SESSIONS = "SELECT session FROM sessions WHERE session ->> 'expires' > ? ORDER BY id";
    INSERT_SESSION = "INSERT INTO sessions VALUES (?, ?)";
    DELETE_SESSION = "DELETE FROM sessions WHERE id = ?1 OR session ->> 'parent' = ?1";
    /// Keeps the newest `?` logins and logouts in the audit log.
    TRIM_AUDITED_LOGINS = "DELETE FROM audit WHERE seq IN (SELECT seq FROM audit \
        WHERE change LIKE 'log-in %' OR change LIKE 'end-session %' AND request LIKE '%/own-session%' \
        ORDER BY seq DESC LIMIT -1 OFFSET ?)";
    DELETE_SESSIONS = "DELETE FROM sessions";
    DELETE_USER_SESSIONS = "DELETE FROM sessions WHERE session ->> 'provider' IS NOT NULL";
    /// Deletes the sessions that have expired at `?1`, and all but the newest `?3` of actor `?2` or of everyone.
    TRIM_SESSIONS = "DELETE FROM sessions WHERE session ->> 'expires' <= ?1 OR id IN (SELECT id FROM sessions \
        WHERE ?2 IS NULL OR session ->> 'actor' = ?2 ORDER BY session ->> 'created' DESC, id LIMIT -1 OFFSET ?3)";
}
