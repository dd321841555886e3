//! Statements for mirrors and for restores into an existing volume.

use crate::db::statements;

statements! {
    pub(crate) MIRROR = "SELECT mirror FROM mirrors WHERE volume = ?";
    pub(crate) MIRRORS = "SELECT mirror FROM mirrors m CROSS JOIN volumes v ON v.id = m.volume WHERE remote IS NOT NULL \
        ORDER BY v.name";
    /// `?` is a remote, or NULL for all.
    pub(crate) COUNT_MIRRORS = "SELECT COUNT(*) FROM mirrors WHERE remote = COALESCE(?, remote)";
    pub(crate) SET_MIRROR = "INSERT OR REPLACE INTO mirrors VALUES (?, ?, ?, ?)";
    pub(crate) HAS_REMAINS = "SELECT EXISTS (SELECT 1 FROM tombstones WHERE volume = ?1) \
        OR EXISTS (SELECT 1 FROM snapshots WHERE volume = ?1)";
    pub(crate) SET_RESTORE_STATE = "UPDATE volumes SET restore = ? WHERE id = ?";
    pub(crate) VOLUME_IDS_RESTORING = "SELECT id FROM volumes WHERE restore ->> 'job' IS NOT NULL AND restore IS NOT NULL";
}
