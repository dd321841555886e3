//! Metrics in the Prometheus text format.
//!
//! The values live in the catalogue and in the nodes' reports, so each scrape builds its page from them and
//! there is no registry. docs/reference/metrics.md lists all metrics, and a test checks that list.

pub(crate) mod cluster;
mod definitions;
mod io;
mod page;
mod tenants;
#[cfg(test)]
mod tests;
pub(crate) mod volumes;
