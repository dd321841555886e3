//! The usage of tenants in thin pools.

use super::thin::{FIRST, MIB, POOL, SECOND, create_pool, with};
use crate::tenants::usage::shared_blocks_count_once;

#[test]
fn shared_chunks_count_once() -> anyhow::Result<()> {
    with(
        "thin_usage::shared_chunks_count_once",
        &[512 * MIB; 2],
        || Ok(()),
        |cluster| {
            for location in [FIRST, SECOND] {
                create_pool(cluster, location)?;
            }
            shared_blocks_count_once(cluster, POOL, || Ok(())).map(drop)
        },
    )
}
