//! Volumes, their settings and their attachments.

pub mod attach;
pub mod ceiling;
pub mod checksums;
pub(super) mod class_change;
pub mod class_timeouts;
pub mod give;
pub mod transport;
pub mod trash;
pub mod volume_create;
pub mod volume_delete;
pub mod volume_format;
pub mod volume_update;
