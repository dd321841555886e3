CREATE TABLE oidc (
    one      INTEGER PRIMARY KEY CHECK (one = 1),
    settings TEXT NOT NULL,                 -- the provider, the client's secret and the mappings of groups (JSON)
    revision INTEGER NOT NULL
) STRICT;

CREATE TABLE sessions (
    id      TEXT PRIMARY KEY,
    session TEXT NOT NULL                   -- JSON
) STRICT, WITHOUT ROWID;
CREATE TRIGGER api_tokens_delete_sessions AFTER DELETE ON api_tokens
BEGIN DELETE FROM sessions WHERE session ->> 'parent' = OLD.id; END;
CREATE TRIGGER tenants_delete_sessions AFTER DELETE ON tenants
BEGIN DELETE FROM sessions WHERE session ->> 'tenant' = OLD.name; END;
