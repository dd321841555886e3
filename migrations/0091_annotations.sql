-- JSON documents that clients store for objects. The object need not exist.
CREATE TABLE annotations (
    kind     TEXT NOT NULL,                 -- 'volume', 'snapshot', 'class', 'node', 'pool' or 'cluster'
    name     TEXT NOT NULL,                 -- VOLUME@NAME for a snapshot, POOL@NODE for a pool
    tenant   TEXT,
    keep     INTEGER NOT NULL,              -- 1: it is not deleted with its object
    created  TEXT NOT NULL,
    revision INTEGER NOT NULL,
    bytes    INTEGER NOT NULL,              -- what the row counts towards the size limit
    value    TEXT NOT NULL,                 -- last, so that the other columns are read without it
    PRIMARY KEY (kind, name)
) STRICT;
CREATE INDEX annotations_tenant ON annotations (tenant, kind, name) WHERE tenant IS NOT NULL;

-- The totals of kind 'annotations', by tenant. The name is empty for the annotations without a tenant.
CREATE TRIGGER annotations_insert_totals AFTER INSERT ON annotations BEGIN
    INSERT INTO add_to_total VALUES ('annotations', COALESCE(NEW.tenant, ''), 1, NEW.bytes);
END;
CREATE TRIGGER annotations_delete_totals AFTER DELETE ON annotations BEGIN
    INSERT INTO add_to_total VALUES ('annotations', COALESCE(OLD.tenant, ''), -1, -OLD.bytes);
END;
CREATE TRIGGER annotations_update_totals AFTER UPDATE OF tenant, bytes ON annotations BEGIN
    INSERT INTO add_to_total VALUES ('annotations', COALESCE(OLD.tenant, ''), -1, -OLD.bytes);
    INSERT INTO add_to_total VALUES ('annotations', COALESCE(NEW.tenant, ''), 1, NEW.bytes);
END;

-- An annotation is deleted with its object. No command may therefore delete and insert an object that stays.
CREATE TRIGGER volumes_delete_annotation AFTER DELETE ON volumes BEGIN
    DELETE FROM annotations WHERE kind = 'volume' AND name = OLD.name AND keep = 0;
END;
-- A snapshot that has failed or is being deleted can have the same name as a newer one.
CREATE TRIGGER snapshots_delete_annotation AFTER DELETE ON snapshots BEGIN
    DELETE FROM annotations WHERE kind = 'snapshot' AND name = OLD.volume_name || '@' || OLD.name AND keep = 0
        AND NOT EXISTS (SELECT 1 FROM snapshots s WHERE s.volume_name = OLD.volume_name AND s.name = OLD.name);
END;
CREATE TRIGGER classes_delete_annotation AFTER DELETE ON classes BEGIN
    DELETE FROM annotations WHERE kind = 'class' AND name = OLD.name AND keep = 0;
END;
CREATE TRIGGER nodes_delete_annotation AFTER DELETE ON nodes BEGIN
    DELETE FROM annotations WHERE kind = 'node' AND name = OLD.name AND keep = 0;
END;
CREATE TRIGGER pools_delete_annotation AFTER DELETE ON pools BEGIN
    DELETE FROM annotations WHERE kind = 'pool' AND name = OLD.name || '@' || OLD.node AND keep = 0;
END;
CREATE TRIGGER tenants_delete_annotations AFTER DELETE ON tenants BEGIN
    DELETE FROM annotations WHERE tenant = OLD.name;
END;
