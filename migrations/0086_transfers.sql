-- The imports and exports that clients are running. A row outlives its volume or snapshot until the transfer ends.
CREATE TABLE transfers (
    id           TEXT PRIMARY KEY,
    volume       TEXT NOT NULL,             -- id of the volume
    snapshot     TEXT,                      -- id of the snapshot that an export reads; NULL for an import
    is_temporary INTEGER NOT NULL,          -- the snapshot is deleted when the export ends
    tenant       TEXT,
    checksum     TEXT                       -- content checksum of an import; NULL until all data is sent
) STRICT, WITHOUT ROWID;
CREATE INDEX transfers_volume ON transfers (volume);
