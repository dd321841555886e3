//! One table for each kind of object.

use stor_api::name::TransportKind;
use stor_input::name;

use super::Rule::{Fixed, Later, Local, Rising};
use super::Type::{
    self, Checked, Choice, Count, Days, Factor, Flag, KeepDeleted, Millis, Properties, Rate, SectorSize, Set,
    Size, Switch, Text, VolumeSize,
};
use super::{Kind, Setting, setting, tag};

/// A number that every JSON reader keeps exact.
const NUMBER: Type = Count(0, (1 << 53) - 1);
const SHORT: Type = Count(0, 65_535);
const REPLICAS: Type = Count(1, 8);
const PROPERTY_KEY: Type = Checked(name::property_key);
const NAMES: Type = Set(name::existing);
const TAGS: Type = Set(tag);
const DIRECTORY: Type = Checked(|text| Ok(text.trim_end_matches('/').to_owned()));
const CRON: Type = Checked(|text| Ok(text.split_whitespace().collect::<Vec<_>>().join(" ")));
const MAX_IOPS: Setting = setting("max_iops", NUMBER)
    .at("ceiling/iops")
    .is(Later)
    .form("--max-iops", "IOPS", "no ceiling")
    .help("Ceiling on the requests per second of each volume, whatever its own limit; 0 removes it");
const MAX_BANDWIDTH: Setting = setting("max_bandwidth", Rate)
    .at("ceiling/bytes_per_second")
    .is(Later)
    .form("--max-bandwidth", "Bandwidth per second", "no ceiling")
    .help("Ceiling on the bytes per second of each volume, such as 200Mi; 0 removes it");

pub(super) const TENANT: &[Setting] = &[
    setting("name", Checked(name::tenant_name))
        .required()
        .form("", "Name", "kc1"),
    setting("pools", NAMES)
        .form("--pool", "Pools for new volumes", "all")
        .reset_by("--all-pools")
        .help("Pool that the tenant's new volumes may use"),
    setting("quota", Size)
        .at("quota_bytes")
        .form("--quota", "Total size of volumes", "no limit")
        .help("Total size of the tenant's volumes, such as 10Ti, without their replicas; 0 means no limit"),
    setting("quota_volumes", NUMBER)
        .form("--volumes", "Number of volumes", "no limit")
        .help("Maximum number of volumes; 0 means no limit"),
    setting("quota_snapshots", NUMBER)
        .form("--snapshots", "Number of snapshots", "no limit")
        .help("Maximum number of snapshots, each of which can grow as large as its volume; 0 means no limit"),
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
    setting("tenants", NAMES)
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
    setting("devices", NAMES).is(Fixed).kept(),
    setting("tags", TAGS),
    setting("overprovision", Factor).or("20.0"),
    setting("adopt", Flag).is(Local),
];

pub(super) const CLASS: &[Setting] = &[
    setting("name", Checked(name::class_name))
        .required()
        .form("", "Name", "gold"),
    setting("replicas", REPLICAS)
        .kept()
        .form("--replicas", "Replicas", "3, or 2 in a small cluster")
        .help("Number of replicas for each volume"),
    setting("pool", Checked(name::pool_name))
        .form("--pool", "Pool", "any")
        .help("Pool to allocate replicas from"),
    setting("tags", TAGS)
        .form("--tag", "Pool tags", "none")
        .reset_by("--no-tags")
        .help("Tag that the pool must have"),
    setting("spread", PROPERTY_KEY)
        .form("--spread", "Spread over node property", "none")
        .help("Node property, such as zone, that must differ between replicas"),
    setting("together", PROPERTY_KEY)
        .form("--together", "Keep together by node property", "none")
        .help("Node property that must be the same for all replicas"),
    setting("transport", Choice(&TransportKind::NAMES))
        .form("--transport", "Transport", "best available")
        .help("How nodes access the volumes; socket is NBD on a unix socket, and the others make a device"),
    setting("scrub_days", Days)
        .or("null")
        .form("--scrub-days", "Days between scrubs", "the cluster's setting")
        .help("Days between automatic scrubs; 0 disables them"),
    setting("sector_size", SectorSize)
        .or("4096")
        .form("--sector-size", "Sector size in bytes", "4096")
        .help("Logical sector size of new volumes: 512 or 4096"),
    setting("checksums", Switch)
        .or(r#""on""#)
        .form("--checksums", "Checksums", "on")
        .help("Whether new volumes have checksums"),
    setting("locality", Choice(&["off", "best-effort"]))
        .or(r#""off""#)
        .form(
            "--locality",
            "Move a replica to the node that uses the volume",
            "off",
        )
        .help("Whether a replica moves to the node that uses the volume"),
    setting("silence_timeout", Millis)
        .at("silence_timeout_ms")
        .or("1500")
        .form("--silence-timeout", "", "1.5s")
        .help("Eject a replica that responds to nothing for this long: 500ms to 30s"),
    setting("request_timeout", Millis)
        .at("request_timeout_ms")
        .or("10000")
        .form("--request-timeout", "", "10s")
        .help(
            "Eject a replica that makes no progress this long: 6s to 2m, at least twice the silence timeout",
        ),
    setting("keep_deleted", KeepDeleted)
        .at("keep_deleted_seconds")
        .or("null")
        .form(
            "--keep-deleted",
            "Keep deleted volumes in the trash for",
            "7d while there is room",
        )
        .help(
            "Keep deleted volumes and their snapshots in the trash for this time, such as 7d; 0 for no time",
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
    setting("tags", TAGS).at("rules/tags").is(Fixed).kept(),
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
        .form("--cron", "Cron expression", "0 2 * * *")
        .help("When to run: minute, hour, day of the month, month and weekday"),
    setting("time_zone", Text)
        .or(r#""UTC""#)
        .form("--time-zone", "Time zone", "UTC")
        .help("Time zone of the expression, such as Europe/Vienna"),
    setting("volume", Text)
        .at("target/volume")
        .names(Kind::Volume)
        .form("--volume", "Volume", "db1")
        .help("Cover this volume"),
    setting("class", Text)
        .at("target/class")
        .names(Kind::Class)
        .form("--class", "Class", "none")
        .help("Cover the volumes of this class"),
    setting("selector", Properties)
        .at("target/selector")
        .form("--selector", "Volume properties", "tier=db")
        .help("Cover the volumes that have all of these properties"),
    setting("catalogue", Flag)
        .at("target/catalogue")
        .is(Fixed)
        .form(
            "--catalogue",
            "Back up the catalogue; the remote must have a passphrase",
            "",
        )
        .help("Back up the catalogue instead of volumes; the remote must have a passphrase"),
    setting("remote", Text)
        .names(Kind::Remote)
        .is(Fixed)
        .form("--remote", "Remote", "none: snapshots only")
        .help("Back each snapshot up to this remote; the --keep options then count backups, not snapshots"),
    setting("keep", SHORT)
        .is(Rising)
        .form("--keep", "Newest to keep", "0")
        .help("Keep the newest N snapshots or backups of each volume"),
    setting("keep_daily", SHORT)
        .is(Rising)
        .form("--keep-daily", "Daily to keep", "0")
        .help("Keep the newest of each of the last N days"),
    setting("keep_weekly", SHORT)
        .is(Rising)
        .form("--keep-weekly", "Weekly to keep", "0")
        .help("Keep the newest of each of the last N weeks"),
    setting("keep_monthly", SHORT)
        .is(Rising)
        .form("--keep-monthly", "Monthly to keep", "0")
        .help("Keep the newest of each of the last N months"),
    setting("freeze", Flag)
        .form("--freeze", "Freeze mounted file systems", "")
        .help("Freeze the mounted file system of each volume for its snapshot"),
    setting("group", Flag)
        .form("--group", "Capture all volumes at one instant", "")
        .help("Take the snapshots of all volumes at one instant"),
    setting("verify_every", SHORT)
        .kept()
        .form(
            "--verify-every",
            "Verify the backups of every Nth run",
            "once a month",
        )
        .help("Verify the backups of every Nth run; 0 means never"),
    setting("full_every", SHORT)
        .form("--full-every", "Read all data in every Nth run", "never")
        .help("Read and upload all data in every Nth run; 0 means never"),
    setting("paused", Flag),
];

/// The placement rules that a volume has or takes from its class.
pub const PLACEMENT: [&str; 4] = ["pool", "tags", "spread", "together"];
