//! The options that the commands which create a volume have in common.

use stor_api::objects::{RestoreSpec, VolumeSpec};
use stor_client::settings::{Kind, Values};

use crate::commands::settings::{NewSettings, Object};
use crate::error::Failure;
use crate::existing::IfExists;
use crate::parse::{self, VolumeSize};

/// A copy has the format and the tenant of its source.
impl Object for RestoreSpec {
    const KIND: Kind = Kind::Volume;
    const ONLY: &[&str] = &[
        "class",
        "replicas",
        "min_in_sync",
        "pool",
        "tags",
        "spread",
        "together",
    ];
}

impl Object for VolumeSpec {
    const KIND: Kind = Kind::Volume;
    const ONLY: &[&str] = &["tenant", "sector_size", "checksums"];
}

/// The options of an empty or imported volume.
#[derive(Debug, clap::Args)]
pub(super) struct PlacementArgs {
    #[command(flatten)]
    pub(super) rules: NewSettings<RestoreSpec>,
    #[command(flatten)]
    own: NewSettings<VolumeSpec>,
    /// Preferred location, such as zone=a; with --together, the replicas are placed there if all of them fit;
    /// repeatable
    #[arg(long, value_name = "PROPERTY=VALUE", value_parser = parse::property)]
    near: Vec<parse::PropertyList>,
}

impl PlacementArgs {
    /// A setting for which the options give another value than `present` has.
    pub(super) fn other_than(&self, present: &Values) -> Option<&'static str> {
        self.rules.other_than(present).or(self.own.other_than(present))
    }

    pub(super) fn tenant(&self) -> Option<String> {
        self.own.get("tenant")?.as_str().map(str::to_owned)
    }

    /// The request for a volume with these options.
    pub(super) fn request(self, name: String, size_bytes: u64) -> Result<VolumeSpec, Failure> {
        let near = parse::properties(self.near)?;
        let spec = VolumeSpec {
            name,
            size_bytes,
            near,
            ..VolumeSpec::default()
        };
        self.own.fill(self.rules.fill(spec)?)
    }
}

/// The options of a volume that is made from a snapshot, a backup or another volume.
#[derive(Debug, clap::Args)]
pub(crate) struct CopyArgs {
    /// Size of the new volume [default and minimum: that of the source]
    #[arg(long, value_parser = parse::volume_size)]
    pub(super) size: Option<VolumeSize>,
    #[command(flatten)]
    pub(super) rules: NewSettings<RestoreSpec>,
    #[command(flatten)]
    pub(crate) if_exists: IfExists,
}

impl CopyArgs {
    /// The request for the copy `name`.
    pub(crate) fn request(self, name: String) -> Result<RestoreSpec, Failure> {
        let size_bytes = self.size.map(|size| size.bytes);
        self.rules.fill(RestoreSpec {
            name,
            size_bytes,
            ..RestoreSpec::default()
        })
    }
}
