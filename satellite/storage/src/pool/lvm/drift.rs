//! Changes by hand to an open thin pool that Stor would not accept when it opens the pool.

use stor_device::device_mapper;

use super::dm_status::{ThinPoolStatus, mapped_name};
use super::report::Lv;
use super::thin_volumes::ThinStore;

impl ThinStore {
    /// Whether the kernel zeroes new chunks. It shows a change at once, whereas LVM's report is cached.
    pub(super) fn kernel_zeroes(&self) -> Option<bool> {
        let name = mapped_name(&self.group, &self.pool);
        let tables = [format!("{name}-tpool"), name].map(|name| device_mapper::table(&name));
        let mut targets = tables.into_iter().flatten().flatten();
        let pool = targets.find(|target| target.kind == "thin-pool")?;
        Some(!pool.status.contains("skip_block_zeroing"))
    }

    /// Describes each change, with the command that reverts it. `tags` are those of the pool when it was opened.
    pub(super) fn drift(&self, pool: &Lv, status: &ThinPoolStatus, tags: &[String]) -> Vec<String> {
        let mut found = Vec::new();
        if !pool.zeroes {
            let effect =
                "it does not zero new chunks, so volumes can read old data, and it will not open again";
            found.push((effect.to_owned(), "--zero y".to_owned()));
        }
        if status.when_full == "queue" && status.mode != "Fail" {
            let effect = "writes hang instead of failing when it is full";
            found.push((effect.to_owned(), "--errorwhenfull y".to_owned()));
        }
        let is_owner_tag = |tag: &&String| tag.starts_with("stor.") && !tag.starts_with("stor.id=");
        for tag in tags.iter().filter(is_owner_tag).filter(|tag| !pool.has(tag)) {
            let effect = format!("it has lost the tag {tag}, and may not open again");
            found.push((effect, format!("--addtag {tag}")));
        }
        let name = self.qualified_name(&self.pool);
        let describe = |(effect, option)| {
            format!(
                "the thin pool {name} was changed: {effect}; run `stor-satellite lvm lvchange {option} {name}`"
            )
        };
        found.into_iter().map(describe).collect()
    }
}
