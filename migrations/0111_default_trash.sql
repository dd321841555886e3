-- The class has turned the trash off. Otherwise a keep_deleted of 0 selects the default trash.
ALTER TABLE classes ADD COLUMN trash_off INTEGER NOT NULL DEFAULT 0;

-- For a volume in the default trash, the index of the log entry that put it there, and otherwise 0. Its snapshots have
-- the same value. No total counts them.
ALTER TABLE volumes ADD COLUMN expendable INTEGER NOT NULL DEFAULT 0;
ALTER TABLE snapshots ADD COLUMN expendable INTEGER NOT NULL DEFAULT 0;

-- The content that a finished rollback has overwritten. Its replicas are the tombstones whose `held` equals `since`.
CREATE TABLE overwritten (
    volume       TEXT NOT NULL,
    since        INTEGER NOT NULL,          -- index of the log entry that finished the rollback
    name         TEXT NOT NULL,
    state        TEXT NOT NULL,             -- the volume's row before the rollback (JSON)
    time         TEXT NOT NULL,
    clock        INTEGER NOT NULL,          -- cluster.trash_clock at that time
    keep_seconds INTEGER NOT NULL,
    PRIMARY KEY (volume, since)
) STRICT, WITHOUT ROWID;

-- The backups that users have deleted, and that are still in their remotes.
CREATE TABLE deleted_backups (
    remote       TEXT NOT NULL,
    snapshot     TEXT NOT NULL,
    backup       TEXT NOT NULL,             -- its names (JSON)
    volume       TEXT NOT NULL,
    time         TEXT NOT NULL,
    clock        INTEGER NOT NULL,          -- cluster.trash_clock at that time
    keep_seconds INTEGER NOT NULL,
    purging      INTEGER NOT NULL,          -- a job was queued to remove it, so it may be incomplete
    PRIMARY KEY (remote, snapshot, backup)
) STRICT, WITHOUT ROWID;

DROP TRIGGER volumes_delete_totals;
CREATE TRIGGER volumes_delete_totals AFTER DELETE ON volumes WHEN OLD.expendable = 0 BEGIN
    INSERT INTO add_to_total VALUES ('class', OLD.class, -1, 0),
        ('tenant', OLD.tenant, -1, -MAX(OLD.size, COALESCE(OLD.grow_to, 0)));
    INSERT INTO add_to_pool SELECT node, pool, -1, -MAX(OLD.size, COALESCE(OLD.grow_to, 0)) * (lost = 0)
        FROM replicas WHERE volume = OLD.id;
END;
DROP TRIGGER volumes_update_totals;
CREATE TRIGGER volumes_update_totals AFTER UPDATE OF size, grow_to, class, tenant, expendable ON volumes
WHEN (OLD.size, OLD.grow_to, OLD.class, OLD.tenant, OLD.expendable)
    IS NOT (NEW.size, NEW.grow_to, NEW.class, NEW.tenant, NEW.expendable) BEGIN
    INSERT INTO add_to_total SELECT 'class', OLD.class, -1, 0 WHERE OLD.expendable = 0;
    INSERT INTO add_to_total SELECT 'tenant', OLD.tenant, -1, -MAX(OLD.size, COALESCE(OLD.grow_to, 0))
        WHERE OLD.expendable = 0;
    INSERT INTO add_to_pool SELECT node, pool, -1, -MAX(OLD.size, COALESCE(OLD.grow_to, 0)) * (lost = 0)
        FROM replicas WHERE volume = OLD.id AND OLD.expendable = 0;
    INSERT INTO add_to_total SELECT 'class', NEW.class, 1, 0 WHERE NEW.expendable = 0;
    INSERT INTO add_to_total SELECT 'tenant', NEW.tenant, 1, MAX(NEW.size, COALESCE(NEW.grow_to, 0))
        WHERE NEW.expendable = 0;
    INSERT INTO add_to_pool SELECT node, pool, 1, MAX(NEW.size, COALESCE(NEW.grow_to, 0)) * (lost = 0)
        FROM replicas WHERE volume = NEW.id AND NEW.expendable = 0;
END;

DROP TRIGGER replicas_insert_totals;
CREATE TRIGGER replicas_insert_totals AFTER INSERT ON replicas BEGIN
    INSERT INTO add_to_pool SELECT NEW.node, NEW.pool, 1, MAX(v.size, COALESCE(v.grow_to, 0)) * (NEW.lost = 0)
        FROM volumes v WHERE v.id = NEW.volume AND v.expendable = 0;
END;
DROP TRIGGER replicas_delete_totals;
CREATE TRIGGER replicas_delete_totals AFTER DELETE ON replicas BEGIN
    INSERT INTO add_to_pool SELECT OLD.node, OLD.pool, -1, -MAX(v.size, COALESCE(v.grow_to, 0)) * (OLD.lost = 0)
        FROM volumes v WHERE v.id = OLD.volume AND v.expendable = 0;
END;
DROP TRIGGER replicas_update_totals;
CREATE TRIGGER replicas_update_totals AFTER UPDATE OF node, pool, lost ON replicas
WHEN (OLD.node, OLD.pool, OLD.lost) IS NOT (NEW.node, NEW.pool, NEW.lost) BEGIN
    INSERT INTO add_to_pool SELECT OLD.node, OLD.pool, -1, -MAX(v.size, COALESCE(v.grow_to, 0)) * (OLD.lost = 0)
        FROM volumes v WHERE v.id = OLD.volume AND v.expendable = 0;
    INSERT INTO add_to_pool SELECT NEW.node, NEW.pool, 1, MAX(v.size, COALESCE(v.grow_to, 0)) * (NEW.lost = 0)
        FROM volumes v WHERE v.id = NEW.volume AND v.expendable = 0;
END;

DROP TRIGGER snapshots_delete_totals;
CREATE TRIGGER snapshots_delete_totals AFTER DELETE ON snapshots WHEN OLD.expendable = 0 BEGIN
    INSERT INTO add_to_total VALUES ('snapshots', OLD.tenant, -1, 0);
END;
DROP TRIGGER snapshots_update_totals;
CREATE TRIGGER snapshots_update_totals AFTER UPDATE OF tenant, expendable ON snapshots
WHEN (OLD.tenant, OLD.expendable) IS NOT (NEW.tenant, NEW.expendable) BEGIN
    INSERT INTO add_to_total SELECT 'snapshots', OLD.tenant, -1, 0 WHERE OLD.expendable = 0;
    INSERT INTO add_to_total SELECT 'snapshots', NEW.tenant, 1, 0 WHERE NEW.expendable = 0;
END;

-- An adoption can make held tombstones replicas again.
CREATE TRIGGER tombstones_delete_overwritten AFTER DELETE ON tombstones WHEN OLD.held > 1 BEGIN
    DELETE FROM overwritten WHERE volume = OLD.volume AND since = OLD.held
        AND NOT EXISTS (SELECT 1 FROM tombstones WHERE volume = OLD.volume AND held = OLD.held);
END;
