-- Volumes that are exported over iSCSI or NVMe/TCP. The gateway is the node on which the volume is attached.
CREATE TABLE targets (
    name   TEXT PRIMARY KEY,
    volume TEXT NOT NULL UNIQUE,
    target TEXT NOT NULL                    -- settings, secrets and phase (JSON)
) STRICT;
CREATE TRIGGER targets_insert_log AFTER INSERT ON targets
BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER targets_update_log AFTER UPDATE ON targets
BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER targets_delete_log AFTER DELETE ON targets
BEGIN INSERT INTO volume_changes (volume) VALUES (OLD.volume); END;
