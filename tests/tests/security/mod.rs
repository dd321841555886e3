//! Certificates, tokens for replicas, secrets and floods of requests.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout
)]

pub(crate) mod api_certificate;
mod attach_tokens;
mod ca_rotation;
mod certificates;
mod floods;
