-- The I/O ceiling for each volume of a tenant or class (JSON).
ALTER TABLE tenants ADD COLUMN ceiling TEXT NOT NULL DEFAULT '{}';
ALTER TABLE classes ADD COLUMN ceiling TEXT NOT NULL DEFAULT '{}';

CREATE TABLE webhooks (
    name     TEXT PRIMARY KEY,
    spec     TEXT NOT NULL,                 -- JSON, with the secrets
    outbox   TEXT NOT NULL,                 -- JSON
    revision INTEGER NOT NULL
) STRICT;
