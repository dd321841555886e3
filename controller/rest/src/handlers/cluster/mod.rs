//! The cluster as a whole: its controllers, its catalogue and what it reports.

pub(super) mod annotation_value;
pub(super) mod annotations;
pub(crate) mod backup;
pub(super) mod cluster_name;
pub(super) mod controllers;
pub(super) mod events;
pub(super) mod io;
pub(super) mod log_filter;
pub(super) mod metrics;
pub(super) mod probes;
pub(super) mod recovery;
pub(super) mod status;
pub(super) mod webhooks;
