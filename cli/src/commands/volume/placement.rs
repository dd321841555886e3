//! The placement options of the commands that create a volume.

use stor_api::objects::VolumeSpec;

use crate::commands::completion;
use crate::error::Failure;
use crate::parse;

/// Where the replicas of a new volume go.
#[derive(Debug, Default, clap::Args)]
pub(super) struct PlacementArgs {
    /// Class that supplies defaults for the other options
    #[arg(long, add = completion::classes(), value_parser = parse::existing)]
    pub(super) class: Option<String>,
    /// Number of replicas, each on a different node [default: from the class or the source, otherwise 3, or 2
    /// unless three storage nodes can hold them]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub(super) replicas: Option<u8>,
    /// Pool to allocate replicas from [default: from the class, otherwise any]
    #[arg(long, add = completion::pools(), value_parser = parse::existing)]
    pub(super) pool: Option<String>,
    /// Tag that the pool must have; repeatable
    #[arg(long, value_delimiter = ',', value_parser = parse::tag)]
    pub(super) tag: Vec<String>,
    /// Node property, such as zone, that must differ between replicas
    #[arg(long, value_name = "PROPERTY", value_parser = parse::property_key)]
    pub(super) spread: Option<String>,
    /// Node property that must be the same for all replicas
    #[arg(long, value_name = "PROPERTY", value_parser = parse::property_key)]
    pub(super) together: Option<String>,
    /// Preferred location, such as zone=a; with --together, the replicas are placed there if all of them fit;
    /// repeatable
    #[arg(long, value_name = "PROPERTY=VALUE", value_parser = parse::property)]
    pub(super) near: Vec<parse::PropertyList>,
    /// Minimum number of in-sync replicas; below it, I/O is suspended [default: 1, or 2 with 3 or more
    /// replicas]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=8))]
    pub(super) min_in_sync: Option<u8>,
}

impl PlacementArgs {
    /// The request for a volume with this placement.
    pub(super) fn request(
        self,
        name: String,
        size_bytes: u64,
        tenant: Option<String>,
    ) -> Result<VolumeSpec, Failure> {
        Ok(VolumeSpec {
            name,
            size_bytes,
            class: self.class,
            replicas: self.replicas,
            pool: self.pool,
            tags: self.tag,
            spread: self.spread,
            together: self.together,
            near: parse::properties(self.near)?,
            min_in_sync: self.min_in_sync,
            tenant,
            ..VolumeSpec::default()
        })
    }
}
