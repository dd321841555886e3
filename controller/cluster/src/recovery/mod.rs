//! Recovery from a stale catalogue: detection after a restore, and adoption of newer volume data.

mod adopt;
mod stale_catalogue;

pub use adopt::{Adopting, Cannot, adoption};
pub use stale_catalogue::{Findings, Found, Standing, in_short, standing};
