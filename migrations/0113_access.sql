-- The ID that a tenant's backups carry. NULL for a tenant from before there were IDs.
ALTER TABLE tenants ADD COLUMN id TEXT;
-- The IDs of other tenants of its name whose backups it was handed (JSON).
ALTER TABLE tenants ADD COLUMN inherited TEXT NOT NULL DEFAULT '[]';

-- Fingerprints of the access that was revoked. Nodes keep a copy, which outlasts the catalogue.
CREATE TABLE revoked_access (
    fingerprint TEXT PRIMARY KEY,
    added       INTEGER NOT NULL,           -- index of the log entry
    lifted      INTEGER NOT NULL            -- granted again during a recovery, while nodes still report it
) STRICT, WITHOUT ROWID;

-- While the access from a restored backup is held, the index of the log entry of the restore, and otherwise 0.
ALTER TABLE cluster ADD COLUMN access_held INTEGER NOT NULL DEFAULT 0;

-- Only a backup file has a row here: the secrets of the other tables, encrypted.
CREATE TABLE sealed_secrets (sealed BLOB NOT NULL) STRICT;

-- The actor that made the join token of a node or a controller. The deletion of an API token ends those that it made.
ALTER TABLE join_tokens ADD COLUMN creator TEXT;
