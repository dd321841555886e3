-- JSON: the pool's ID and the UUIDs of its disks. null until its node has reported them.
ALTER TABLE pools ADD COLUMN identity TEXT NOT NULL DEFAULT 'null';
-- JSON: the running or last extension of the pool.
ALTER TABLE pools ADD COLUMN extension TEXT NOT NULL DEFAULT 'null';
