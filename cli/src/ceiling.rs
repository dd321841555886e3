//! The I/O ceiling options of `tenant set` and `class set`, and the text for rate limits.

use clap::Args;
use stor_api::objects::Limits;
use stor_api::size::{self, MIN_PLAUSIBLE_BANDWIDTH};

/// The options belong to the command's argument group `change`.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct CeilingArgs {
    /// Ceiling on the requests per second of each volume, whatever its own limit; 0 removes it
    #[arg(long, group = "change", value_name = "N")]
    max_iops: Option<u64>,
    /// Ceiling on the bytes per second of each volume, such as 200Mi; 0 removes it
    #[arg(long, group = "change", value_name = "BYTES", value_parser = bandwidth)]
    max_bandwidth: Option<u64>,
}

/// Refuses a rate without its unit, which would stall many volumes at once.
fn bandwidth(text: &str) -> Result<u64, String> {
    match size::parse_rate(text).map_err(|error| error.to_string())? {
        bytes @ 1..MIN_PLAUSIBLE_BANDWIDTH if text.trim().parse::<u64>().is_ok() => Err(format!(
            "that is only {bytes} bytes per second; add a unit, as in {bytes}Mi"
        )),
        bytes => Ok(bytes),
    }
}

impl CeilingArgs {
    /// The new ceiling, if an option was given. The other rate keeps its value.
    pub(crate) fn applied_to(self, current: Limits) -> Option<Limits> {
        self.max_iops.or(self.max_bandwidth).map(|_| Limits {
            iops: self.max_iops.or(current.iops),
            bytes_per_second: self.max_bandwidth.or(current.bytes_per_second),
        })
    }
}

/// Describes rate limits. Returns `None` if there are none.
pub(crate) fn limits(limits: Limits) -> Option<String> {
    let requests = limits.iops.map(|max| format!("{max} requests"));
    let bytes = limits.bytes_per_second.map(size::format);
    let max: Vec<String> = requests.into_iter().chain(bytes).collect();
    (!max.is_empty()).then(|| format!("at most {} per second", max.join(" and ")))
}
