-- Whether a replica of the class's volumes moves to the node that uses the volume.
ALTER TABLE classes ADD COLUMN locality INTEGER NOT NULL DEFAULT 0 CHECK (locality IN (0, 1));
