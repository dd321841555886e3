//! The text for rate limits.

use stor_api::objects::Limits;
use stor_api::size;

/// Describes rate limits. Returns `None` if there are none.
pub(crate) fn limits(limits: Limits) -> Option<String> {
    let requests = limits.iops.map(|max| format!("{max} requests"));
    let bytes = limits.bytes_per_second.map(size::format);
    let max: Vec<String> = requests.into_iter().chain(bytes).collect();
    (!max.is_empty()).then(|| format!("at most {} per second", max.join(" and ")))
}
