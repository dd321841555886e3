-- The volume can be neither deleted nor rolled back.
ALTER TABLE volumes ADD COLUMN protected INTEGER NOT NULL DEFAULT 0;
-- When the replica last left the in-sync set, if that is known.
ALTER TABLE replicas ADD COLUMN ejected_at TEXT;
