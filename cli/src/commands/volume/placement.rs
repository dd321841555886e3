//! The options that the commands which create a volume have in common.

use stor_api::objects::{RestoreSpec, VolumeSpec};

use crate::commands::completion;
use crate::error::Failure;
use crate::existing::IfExists;
use crate::parse::{self, VolumeSize};

/// The class and the placement rules of a new volume.
#[derive(Debug, clap::Args)]
pub(crate) struct RuleArgs {
    /// Class that supplies defaults for the other options [default: none; a copy has that of its source, without its
    /// schedules]
    #[arg(long, add = completion::classes(), value_parser = parse::existing)]
    class: Option<String>,
    /// Number of replicas, each on a different node [default: from the class or the source, otherwise 3, or 2
    /// unless three storage nodes can hold them]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=8))]
    replicas: Option<u8>,
    /// Pool to allocate replicas from [default: from the class, otherwise any]
    #[arg(long, add = completion::pools(), value_parser = parse::existing)]
    pool: Option<String>,
    /// Tag that the pool must have; repeatable
    #[arg(long, value_delimiter = ',', value_parser = parse::tag)]
    tag: Vec<String>,
    /// Node property, such as zone, that must differ between replicas
    #[arg(long, value_name = "PROPERTY", value_parser = parse::property_key)]
    spread: Option<String>,
    /// Node property that must be the same for all replicas
    #[arg(long, value_name = "PROPERTY", value_parser = parse::property_key)]
    together: Option<String>,
    /// Minimum number of in-sync replicas; below it, I/O is suspended [default: 1, or 2 with 3 or more
    /// replicas]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=8))]
    min_in_sync: Option<u8>,
}

/// Where the replicas of an empty or imported volume go.
#[derive(Debug, clap::Args)]
pub(super) struct PlacementArgs {
    #[command(flatten)]
    pub(super) rules: RuleArgs,
    /// Preferred location, such as zone=a; with --together, the replicas are placed there if all of them fit;
    /// repeatable
    #[arg(long, value_name = "PROPERTY=VALUE", value_parser = parse::property)]
    near: Vec<parse::PropertyList>,
}

impl PlacementArgs {
    /// The request for a volume with this placement.
    pub(super) fn request(
        self,
        name: String,
        size_bytes: u64,
        tenant: Option<String>,
    ) -> Result<VolumeSpec, Failure> {
        let Self { rules, near } = self;
        Ok(VolumeSpec {
            name,
            size_bytes,
            class: rules.class,
            replicas: rules.replicas,
            pool: rules.pool,
            tags: rules.tag,
            spread: rules.spread,
            together: rules.together,
            near: parse::properties(near)?,
            min_in_sync: rules.min_in_sync,
            tenant,
            ..VolumeSpec::default()
        })
    }
}

/// The options of a volume that is made from a snapshot, a backup or another volume. Its format and its tenant are those
/// of the source.
#[derive(Debug, clap::Args)]
pub(crate) struct CopyArgs {
    /// Size of the new volume [default and minimum: that of the source]
    #[arg(long, value_parser = parse::volume_size)]
    pub(super) size: Option<VolumeSize>,
    #[command(flatten)]
    pub(super) rules: RuleArgs,
    #[command(flatten)]
    pub(crate) if_exists: IfExists,
}

impl CopyArgs {
    /// The request for the copy `name`.
    pub(crate) fn request(self, name: String) -> RestoreSpec {
        let Self { size, rules, .. } = self;
        RestoreSpec {
            name,
            size_bytes: size.map(|size| size.bytes),
            class: rules.class,
            replicas: rules.replicas,
            pool: rules.pool,
            tags: rules.tag,
            spread: rules.spread,
            together: rules.together,
            min_in_sync: rules.min_in_sync,
            ..RestoreSpec::default()
        }
    }
}
