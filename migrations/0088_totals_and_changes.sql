-- Totals and a change log, so that no frequent query reads every volume. Triggers maintain them, and they can be
-- computed from the other tables. The sequence numbers of the log may differ between controllers.

-- The replicas in each pool, and the bytes provisioned to those that are not lost.
CREATE TABLE pool_totals (
    node     TEXT NOT NULL,
    pool     TEXT NOT NULL,
    replicas INTEGER NOT NULL,
    bytes    INTEGER NOT NULL,
    PRIMARY KEY (node, pool)
) STRICT, WITHOUT ROWID;
INSERT INTO pool_totals SELECT r.node, r.pool, COUNT(*), SUM(MAX(v.size, COALESCE(v.grow_to, 0)) * (r.lost = 0))
    FROM replicas r JOIN volumes v ON v.id = r.volume GROUP BY r.node, r.pool;

CREATE TABLE totals (
    kind  TEXT NOT NULL,                    -- 'class' or 'tenant' (their volumes), 'snapshots' (of a tenant), 'audit'
    name  TEXT NOT NULL,                    -- of the class or tenant; empty for 'audit'
    count INTEGER NOT NULL,
    bytes INTEGER NOT NULL,                 -- 0 except for 'tenant'
    PRIMARY KEY (kind, name)
) STRICT, WITHOUT ROWID;
INSERT INTO totals SELECT 'class', class, COUNT(*), 0 FROM volumes WHERE class IS NOT NULL GROUP BY class;
INSERT INTO totals SELECT 'tenant', tenant, COUNT(*), SUM(MAX(size, COALESCE(grow_to, 0))) FROM volumes
    WHERE tenant IS NOT NULL GROUP BY tenant;
INSERT INTO totals SELECT 'snapshots', tenant, COUNT(*), 0 FROM snapshots WHERE tenant IS NOT NULL GROUP BY tenant;
INSERT INTO totals SELECT 'audit', '', COUNT(*), 0 FROM audit HAVING COUNT(*) > 0;

-- Inserting into these views adds to a total. A total of nothing has no row.
CREATE VIEW add_to_pool (node, pool, replicas, bytes) AS SELECT '', '', 0, 0 WHERE 0;
CREATE TRIGGER add_to_pool_insert INSTEAD OF INSERT ON add_to_pool BEGIN
    INSERT INTO pool_totals VALUES (NEW.node, NEW.pool, NEW.replicas, NEW.bytes)
        ON CONFLICT DO UPDATE SET replicas = replicas + NEW.replicas, bytes = bytes + NEW.bytes;
    DELETE FROM pool_totals WHERE node = NEW.node AND pool = NEW.pool AND replicas = 0;
END;
CREATE VIEW add_to_total (kind, name, count, bytes) AS SELECT '', '', 0, 0 WHERE 0;
CREATE TRIGGER add_to_total_insert INSTEAD OF INSERT ON add_to_total WHEN NEW.name IS NOT NULL BEGIN
    INSERT INTO totals VALUES (NEW.kind, NEW.name, NEW.count, NEW.bytes)
        ON CONFLICT DO UPDATE SET count = count + NEW.count, bytes = bytes + NEW.bytes;
    DELETE FROM totals WHERE kind = NEW.kind AND name = NEW.name AND count = 0;
END;

CREATE TRIGGER volumes_insert_totals AFTER INSERT ON volumes BEGIN
    INSERT INTO add_to_total VALUES ('class', NEW.class, 1, 0),
        ('tenant', NEW.tenant, 1, MAX(NEW.size, COALESCE(NEW.grow_to, 0)));
    INSERT INTO add_to_pool SELECT node, pool, 1, MAX(NEW.size, COALESCE(NEW.grow_to, 0)) * (lost = 0)
        FROM replicas WHERE volume = NEW.id;
END;
CREATE TRIGGER volumes_delete_totals AFTER DELETE ON volumes BEGIN
    INSERT INTO add_to_total VALUES ('class', OLD.class, -1, 0),
        ('tenant', OLD.tenant, -1, -MAX(OLD.size, COALESCE(OLD.grow_to, 0)));
    INSERT INTO add_to_pool SELECT node, pool, -1, -MAX(OLD.size, COALESCE(OLD.grow_to, 0)) * (lost = 0)
        FROM replicas WHERE volume = OLD.id;
END;
CREATE TRIGGER volumes_update_totals AFTER UPDATE OF size, grow_to, class, tenant ON volumes
WHEN (OLD.size, OLD.grow_to, OLD.class, OLD.tenant) IS NOT (NEW.size, NEW.grow_to, NEW.class, NEW.tenant) BEGIN
    INSERT INTO add_to_total VALUES ('class', OLD.class, -1, 0),
        ('tenant', OLD.tenant, -1, -MAX(OLD.size, COALESCE(OLD.grow_to, 0)));
    INSERT INTO add_to_pool SELECT node, pool, -1, -MAX(OLD.size, COALESCE(OLD.grow_to, 0)) * (lost = 0)
        FROM replicas WHERE volume = OLD.id;
    INSERT INTO add_to_total VALUES ('class', NEW.class, 1, 0),
        ('tenant', NEW.tenant, 1, MAX(NEW.size, COALESCE(NEW.grow_to, 0)));
    INSERT INTO add_to_pool SELECT node, pool, 1, MAX(NEW.size, COALESCE(NEW.grow_to, 0)) * (lost = 0)
        FROM replicas WHERE volume = NEW.id;
END;

CREATE TRIGGER replicas_insert_totals AFTER INSERT ON replicas BEGIN
    INSERT INTO add_to_pool SELECT NEW.node, NEW.pool, 1, MAX(v.size, COALESCE(v.grow_to, 0)) * (NEW.lost = 0)
        FROM volumes v WHERE v.id = NEW.volume;
END;
CREATE TRIGGER replicas_delete_totals AFTER DELETE ON replicas BEGIN
    INSERT INTO add_to_pool SELECT OLD.node, OLD.pool, -1, -MAX(v.size, COALESCE(v.grow_to, 0)) * (OLD.lost = 0)
        FROM volumes v WHERE v.id = OLD.volume;
END;
CREATE TRIGGER replicas_update_totals AFTER UPDATE OF node, pool, lost ON replicas
WHEN (OLD.node, OLD.pool, OLD.lost) IS NOT (NEW.node, NEW.pool, NEW.lost) BEGIN
    INSERT INTO add_to_pool SELECT OLD.node, OLD.pool, -1, -MAX(v.size, COALESCE(v.grow_to, 0)) * (OLD.lost = 0)
        FROM volumes v WHERE v.id = OLD.volume;
    INSERT INTO add_to_pool SELECT NEW.node, NEW.pool, 1, MAX(v.size, COALESCE(v.grow_to, 0)) * (NEW.lost = 0)
        FROM volumes v WHERE v.id = NEW.volume;
END;

CREATE TRIGGER snapshots_insert_totals AFTER INSERT ON snapshots BEGIN
    INSERT INTO add_to_total VALUES ('snapshots', NEW.tenant, 1, 0);
END;
CREATE TRIGGER snapshots_delete_totals AFTER DELETE ON snapshots BEGIN
    INSERT INTO add_to_total VALUES ('snapshots', OLD.tenant, -1, 0);
END;
CREATE TRIGGER snapshots_update_totals AFTER UPDATE OF tenant ON snapshots
WHEN (OLD.tenant) IS NOT (NEW.tenant) BEGIN
    INSERT INTO add_to_total VALUES ('snapshots', OLD.tenant, -1, 0);
    INSERT INTO add_to_total VALUES ('snapshots', NEW.tenant, 1, 0);
END;

CREATE TRIGGER audit_insert_totals AFTER INSERT ON audit BEGIN
    INSERT INTO add_to_total VALUES ('audit', '', 1, 0);
END;
CREATE TRIGGER audit_delete_totals AFTER DELETE ON audit BEGIN
    INSERT INTO add_to_total VALUES ('audit', '', -1, 0);
END;

-- The volumes whose row, replicas, attachments, scrub or snapshots have changed, oldest change first.
CREATE TABLE volume_changes (
    seq    INTEGER PRIMARY KEY,
    volume TEXT NOT NULL
) STRICT;
CREATE TRIGGER volume_changes_trim AFTER INSERT ON volume_changes WHEN NEW.seq % 1024 = 0 BEGIN
    DELETE FROM volume_changes WHERE seq <= NEW.seq - 32768;
END;

CREATE TRIGGER volumes_insert_log AFTER INSERT ON volumes
    BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.id); END;
CREATE TRIGGER volumes_update_log AFTER UPDATE ON volumes
    BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.id); END;
CREATE TRIGGER volumes_delete_log AFTER DELETE ON volumes
    BEGIN INSERT INTO volume_changes (volume) VALUES (OLD.id); END;

CREATE TRIGGER replicas_insert_log AFTER INSERT ON replicas
    BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER replicas_update_log AFTER UPDATE ON replicas
    BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER replicas_delete_log AFTER DELETE ON replicas
    BEGIN INSERT INTO volume_changes (volume) VALUES (OLD.volume); END;

CREATE TRIGGER attachments_insert_log AFTER INSERT ON attachments
    BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER attachments_update_log AFTER UPDATE ON attachments
    BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER attachments_delete_log AFTER DELETE ON attachments
    BEGIN INSERT INTO volume_changes (volume) VALUES (OLD.volume); END;

CREATE TRIGGER guests_insert_log AFTER INSERT ON guests
    BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER guests_update_log AFTER UPDATE ON guests
    BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER guests_delete_log AFTER DELETE ON guests
    BEGIN INSERT INTO volume_changes (volume) VALUES (OLD.volume); END;

CREATE TRIGGER scrubs_insert_log AFTER INSERT ON scrubs
    BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER scrubs_update_log AFTER UPDATE ON scrubs
    BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER scrubs_delete_log AFTER DELETE ON scrubs
    BEGIN INSERT INTO volume_changes (volume) VALUES (OLD.volume); END;

CREATE TRIGGER snapshots_insert_log AFTER INSERT ON snapshots
    BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER snapshots_update_log AFTER UPDATE ON snapshots
    BEGIN INSERT INTO volume_changes (volume) VALUES (NEW.volume); END;
CREATE TRIGGER snapshots_delete_log AFTER DELETE ON snapshots
    BEGIN INSERT INTO volume_changes (volume) VALUES (OLD.volume); END;

CREATE TRIGGER snapshot_copies_insert_log AFTER INSERT ON snapshot_copies
    BEGIN INSERT INTO volume_changes (volume) SELECT volume FROM snapshots WHERE id = NEW.snapshot; END;
CREATE TRIGGER snapshot_copies_update_log AFTER UPDATE ON snapshot_copies
    BEGIN INSERT INTO volume_changes (volume) SELECT volume FROM snapshots WHERE id = NEW.snapshot; END;
CREATE TRIGGER snapshot_copies_delete_log AFTER DELETE ON snapshot_copies
    BEGIN INSERT INTO volume_changes (volume) SELECT volume FROM snapshots WHERE id = OLD.snapshot; END;

CREATE INDEX attachments_detaching ON attachments (detaching) WHERE detaching = 1;
CREATE INDEX attachments_maintenance ON attachments (purpose) WHERE purpose = 'healing';
CREATE INDEX replicas_source ON replicas (source_snapshot) WHERE phase = 'creating' AND source_snapshot IS NOT NULL;
CREATE INDEX snapshot_copies_pending ON snapshot_copies (phase) WHERE phase <> 'ready';
CREATE INDEX snapshots_by_name ON snapshots (volume_name, queued);
CREATE INDEX volumes_clone_of ON volumes (clone_of) WHERE clone_of IS NOT NULL;
CREATE INDEX volumes_source ON volumes (source) WHERE source IS NOT NULL;
DROP INDEX volumes_tenant;
CREATE INDEX volumes_tenant ON volumes (tenant, name) WHERE tenant IS NOT NULL;
