-- The tenants that may create volumes from a snapshot that is not theirs.
CREATE TABLE snapshot_grants (
    snapshot TEXT NOT NULL,
    tenant   TEXT NOT NULL,
    PRIMARY KEY (snapshot, tenant)
) STRICT, WITHOUT ROWID;

CREATE TRIGGER snapshots_delete_grants AFTER DELETE ON snapshots
BEGIN DELETE FROM snapshot_grants WHERE snapshot = OLD.id; END;
