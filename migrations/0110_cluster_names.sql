-- The name of this cluster, and the last known names of those that share a remote with it.
CREATE TABLE cluster_names (
    id       TEXT PRIMARY KEY,
    name     TEXT NOT NULL,
    sequence INTEGER NOT NULL
) STRICT, WITHOUT ROWID;
