//! One table for each kind of object.

use stor_name::TransportKind;

use super::Rule::{Fixed, Later, Local, Rising};
use super::Type::{
    self, Checked, Choice, Count, Factor, Flag, KeepDeleted, Millis, Properties, Rate, SectorSize, Set, Size,
    Switch, Text, VolumeSize,
};
use super::{Kind, Setting, setting};
use crate::name;

/// A number that every JSON reader keeps exact.
const NUMBER: Type = Count(0, (1 << 53) - 1);
const SHORT: Type = Count(0, 65_535);
const REPLICAS: Type = Count(1, 8);
const PROPERTY_KEY: Type = Checked(name::property_key);
const DIRECTORY: Type = Checked(|text| Ok(text.trim_end_matches('/').to_owned()));
const CRON: Type = Checked(|text| Ok(text.split_whitespace().collect::<Vec<_>>().join(" ")));
const MAX_IOPS: Setting =
    setting("max_iops", NUMBER)
        .at("ceiling/iops")
        .is(Later)
        .form("--max-iops", "IOPS", "no ceiling");
const MAX_BANDWIDTH: Setting = setting("max_bandwidth", Rate)
    .at("ceiling/bytes_per_second")
    .is(Later)
    .form("--max-bandwidth", "Bandwidth per second", "no ceiling");

pub(super) const TENANT: &[Setting] = &[
    setting("name", Checked(name::tenant_name))
        .required()
        .form("", "Name", "kc1"),
    setting("pools", Set)
        .form("--pool", "Pools for new volumes", "all")
        .reset_by("--all-pools"),
    setting("quota", Size)
        .at("quota_bytes")
        .form("--quota", "Total size of volumes", "no limit"),
    setting("quota_volumes", NUMBER).form("--volumes", "Number of volumes", "no limit"),
    setting("quota_snapshots", NUMBER).form("--snapshots", "Number of snapshots", "no limit"),
    MAX_IOPS,
    MAX_BANDWIDTH,
];

pub(super) const REMOTE: &[Setting] = &[
    setting("name", Checked(name::existing))
        .required()
        .form("", "Name", "offsite"),
    setting("url", Text)
        .is(Fixed)
        .required()
        .form("", "URL", "s3://BUCKET/PREFIX or file:///PATH"),
    setting("endpoint", Text).form("--endpoint", "Endpoint", "Amazon S3"),
    setting("region", Text).form("--region", "Region", "us-east-1"),
    setting("proxy", Text).form("--proxy-file", "Proxy URL", "none"),
    setting("virtual_hosted", Flag).form("--virtual-hosted", "Put the bucket into the host name", ""),
    setting("instance_credentials", Flag).is(Fixed).form(
        "--instance-credentials",
        "Use the credentials of each node's cloud instance",
        "",
    ),
    setting("encrypted", Flag).is(Fixed),
    setting("bandwidth_limit", Rate).at("max_bytes_per_second").form(
        "--bandwidth-limit",
        "Bandwidth limit of each node",
        "none",
    ),
    setting("tenants", Set)
        .names(Kind::Tenant)
        .form("--tenant", "Tenants", "none"),
    setting("credentials_file", Text).is(Local),
    setting("credentials_env", Text).is(Local),
    setting("passphrase_file", Text).is(Local),
    setting("passphrase_env", Text).is(Local),
    setting("endpoint_ca_file", Text).is(Local),
    setting("proxy_file", Text).is(Local),
];

pub(super) const NODE: &[Setting] = &[
    setting("name", Checked(name::node_name)).required(),
    setting("properties", Properties).is(Later),
];

pub(super) const POOL: &[Setting] = &[
    setting("name", Checked(name::pool_name)).required(),
    setting("node", Checked(name::node_name))
        .names(Kind::Node)
        .required(),
    setting("dir", DIRECTORY).is(Fixed).kept(),
    setting("lvm_thin", Text).is(Fixed).kept(),
    setting("devices", Set).is(Fixed).kept(),
    setting("tags", Set),
    setting("overprovision", Factor).or("20.0"),
    setting("adopt", Flag).is(Local),
];

pub(super) const CLASS: &[Setting] = &[
    setting("name", Checked(name::class_name))
        .required()
        .form("", "Name", "gold"),
    setting("replicas", REPLICAS)
        .kept()
        .form("--replicas", "Replicas", "3, or 2 in a small cluster"),
    setting("pool", Checked(name::pool_name)).form("--pool", "Pool", "any"),
    setting("tags", Set)
        .form("--tag", "Pool tags", "none")
        .reset_by("--no-tags"),
    setting("spread", PROPERTY_KEY).form("--spread", "Spread over node property", "none; for example zone"),
    setting("together", PROPERTY_KEY).form("--together", "Keep together by node property", "none"),
    setting("transport", Choice(&TransportKind::NAMES)).form("--transport", "Transport", "best available"),
    setting("scrub_days", SHORT).or("null").form(
        "--scrub-days",
        "Days between scrubs",
        "the cluster's setting",
    ),
    setting("sector_size", SectorSize).or("4096").form(
        "--sector-size",
        "Sector size in bytes",
        "512, or 4096 by default",
    ),
    setting("checksums", Switch)
        .or(r#""on""#)
        .form("--checksums", "Checksums", "on by default"),
    setting("locality", Choice(&["off", "best-effort"]))
        .or(r#""off""#)
        .form(
            "--locality",
            "Move a replica to the node that uses the volume",
            "off by default",
        ),
    setting("silence_timeout", Millis)
        .at("silence_timeout_ms")
        .or("1500"),
    setting("request_timeout", Millis)
        .at("request_timeout_ms")
        .or("10000"),
    setting("keep_deleted", KeepDeleted)
        .at("keep_deleted_seconds")
        .or("null")
        .form(
            "--keep-deleted",
            "Keep deleted volumes in the trash for",
            "7d while there is room; 0 for no time",
        ),
    MAX_IOPS,
    MAX_BANDWIDTH,
];

pub(super) const VOLUME: &[Setting] = &[
    setting("name", Checked(name::volume_name)).required(),
    setting("size", VolumeSize).at("size_bytes").is(Rising).required(),
    setting("class", Text).names(Kind::Class).kept(),
    setting("tenant", Text).names(Kind::Tenant).is(Fixed).kept(),
    setting("replicas", REPLICAS).is(Rising).kept(),
    setting("min_in_sync", REPLICAS).kept(),
    setting("pool", Checked(name::pool_name))
        .at("rules/pool")
        .is(Fixed)
        .kept(),
    setting("tags", Set).at("rules/tags").is(Fixed).kept(),
    setting("spread", PROPERTY_KEY)
        .at("rules/spread")
        .is(Fixed)
        .kept(),
    setting("together", PROPERTY_KEY)
        .at("rules/together")
        .is(Fixed)
        .kept(),
    setting("sector_size", SectorSize).is(Fixed).kept(),
    setting("checksums", Switch).kept(),
    setting("encrypted", Flag).is(Fixed),
    setting("protected", Flag).is(Later).kept(),
    setting("iops", NUMBER).at("limits/iops").is(Later),
    setting("bandwidth", Rate).at("limits/bytes_per_second").is(Later),
    setting("properties", Properties).is(Later),
    setting("key_file", Text).is(Local),
    setting("key_env", Text).is(Local),
];

pub(super) const SCHEDULE: &[Setting] = &[
    setting("name", Checked(name::existing))
        .required()
        .form("", "Name", "nightly"),
    setting("cron", CRON)
        .required()
        .form("--cron", "Cron expression", "0 2 * * *"),
    setting("time_zone", Text).or(r#""UTC""#).form(
        "--time-zone",
        "Time zone",
        "UTC, or a name such as Europe/Vienna",
    ),
    setting("volume", Text)
        .at("target/volume")
        .names(Kind::Volume)
        .form("--volume", "Volume", "db1"),
    setting("class", Text)
        .at("target/class")
        .names(Kind::Class)
        .form("--class", "Class", "none"),
    setting("selector", Properties)
        .at("target/selector")
        .form("--selector", "Volume properties", "tier=db"),
    setting("catalogue", Flag).at("target/catalogue").is(Fixed).form(
        "--catalogue",
        "Back up the catalogue; the remote must have a passphrase",
        "",
    ),
    setting("remote", Text)
        .names(Kind::Remote)
        .is(Fixed)
        .form("--remote", "Remote", "none: snapshots only"),
    setting("keep", SHORT)
        .is(Rising)
        .form("--keep", "Newest to keep", "0"),
    setting("keep_daily", SHORT)
        .is(Rising)
        .form("--keep-daily", "Daily to keep", "0"),
    setting("keep_weekly", SHORT)
        .is(Rising)
        .form("--keep-weekly", "Weekly to keep", "0"),
    setting("keep_monthly", SHORT)
        .is(Rising)
        .form("--keep-monthly", "Monthly to keep", "0"),
    setting("freeze", Flag).form("--freeze", "Freeze mounted file systems", ""),
    setting("group", Flag).form("--group", "Capture all volumes at one instant", ""),
    setting("verify_every", SHORT).kept().form(
        "--verify-every",
        "Verify the backups of every Nth run",
        "once a month; 0 for never",
    ),
    setting("full_every", SHORT).form("--full-every", "Read all data in every Nth run", "never"),
    setting("paused", Flag),
];

/// The placement rules that a volume has or takes from its class.
pub const PLACEMENT: [&str; 4] = ["pool", "tags", "spread", "together"];
