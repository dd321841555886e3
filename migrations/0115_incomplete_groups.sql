-- Another snapshot of its batch was deleted, so the rest is no longer the whole instant.
ALTER TABLE snapshots ADD COLUMN batch_incomplete INTEGER NOT NULL DEFAULT 0;
