//! Rebuilds in LVM thin pools, which must skip unmapped chunks instead of reading them.

use super::thin::{FIRST, MIB, POOL, SECOND, create_pool, with};
use crate::snapshots::sparse::check_sparse_rebuild;

#[test]
fn large_sparse_volume_and_its_snapshot_are_rebuilt() -> anyhow::Result<()> {
    let test = "thin_sparse::large_sparse_volume_and_its_snapshot_are_rebuilt";
    with(
        test,
        &[1024 * MIB; 2],
        || Ok(()),
        |cluster| {
            create_pool(cluster, FIRST)?;
            create_pool(cluster, SECOND)?;
            check_sparse_rebuild(cluster, POOL, &[FIRST.0, SECOND.0], 256)
        },
    )
}
