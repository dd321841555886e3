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
const POOL_RULE: Setting = setting("pool", Checked(name::pool_name))
    .form("--pool", "Pool", "any")
    .help("Pool to allocate replicas from");
const TAGS_RULE: Setting = setting("tags", TAGS)
    .form("--tag", "Pool tags", "none")
    .reset_by("--no-tags")
    .help("Tag that the pool must have");
const SPREAD: Setting = setting("spread", PROPERTY_KEY)
    .form("--spread", "Spread over node property", "none")
    .help("Node property, such as zone, that must differ between replicas");
const TOGETHER: Setting = setting("together", PROPERTY_KEY)
    .form("--together", "Keep together by node property", "none")
    .help("Node property that must be the same for all replicas");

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
    setting("total_iops", NUMBER)
        .form("--total-iops", "IOPS of all volumes", "no limit")
        .help("Limit on the reads and writes per second of all its volumes together; 0 removes it"),
    setting("total_bandwidth", Rate)
        .at("total_bytes_per_second")
        .form(
            "--total-bandwidth",
            "Bandwidth of all volumes per second",
            "no limit",
        )
        .help("Limit on the bytes per second of all its volumes together, such as 1Gi; 0 removes it"),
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
    setting("endpoint", Text)
        .form("--endpoint", "Endpoint", "Amazon S3")
        .help("URL of the S3-compatible service, which must hold the same repository"),
    setting("region", Text)
        .form("--region", "Region", "us-east-1")
        .help("S3 region"),
    setting("proxy", Text).form("--proxy-file", "Proxy URL", "none"),
    setting("virtual_hosted", Flag)
        .form("--virtual-hosted", "Put the bucket into the host name", "")
        .help("Put the bucket into the host name of requests instead of their path"),
    setting("instance_credentials", Flag).is(Fixed).form(
        "--instance-credentials",
        "Use the credentials of each node's cloud instance",
        "",
    ),
    setting("encrypted", Flag).is(Fixed),
    setting("bandwidth_limit", Rate)
        .at("max_bytes_per_second")
        .form("--bandwidth-limit", "Bandwidth limit of each node", "none")
        .help("Maximum bytes per second for each storage node, such as 50Mi; 0 means no limit"),
    setting("tenants", NAMES)
        .names(Kind::Tenant)
        .form("--tenant", "Tenants", "none")
        .help("Tenant that may use the remote"),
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
    setting("tags", TAGS)
        .form("--tag", "Tags", "none")
        .reset_by("--no-tags")
        .help("Tag that volumes can require, such as nvme"),
    setting("overprovision", Factor)
        .or("20.0")
        .form("--overprovision", "Overprovisioning factor", "20")
        .help("Maximum ratio of provisioned size to pool capacity"),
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
    POOL_RULE,
    TAGS_RULE,
    SPREAD,
    TOGETHER,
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
    setting("name", Checked(name::volume_name))
        .required()
        .form("", "Name", "db1"),
    setting("size", VolumeSize)
        .at("size_bytes")
        .is(Rising)
        .required()
        .form("", "Size", "10Gi"),
    setting("class", Text)
        .names(Kind::Class)
        .kept()
        .form("--class", "Class", "none, or the source's without its schedules")
        .help(
            "Class that supplies the other rules; `volume set` moves the replicas that do not match it",
        ),
    setting("tenant", Text)
        .names(Kind::Tenant)
        .is(Fixed)
        .kept()
        .form("--tenant", "Tenant", "that of your token, if any")
        .help("Tenant that owns the volume"),
    setting("replicas", REPLICAS)
        .is(Rising)
        .kept()
        .form(
            "--replicas",
            "Replicas",
            "from the class or the source, or 3; 2 in a small cluster",
        )
        .help("Number of replicas, each on a different node"),
    setting("min_in_sync", REPLICAS)
        .kept()
        .form(
            "--min-in-sync",
            "Minimum in sync",
            "1, or 2 with 3 or more replicas",
        )
        .help("Minimum number of in-sync replicas; below it, I/O is suspended"),
    POOL_RULE.of_volume("rules/pool", "from the class, or any"),
    TAGS_RULE.of_volume("rules/tags", "from the class, or none"),
    SPREAD.of_volume("rules/spread", "from the class, or none"),
    TOGETHER.of_volume("rules/together", "from the class, or none"),
    setting("sector_size", SectorSize)
        .is(Fixed)
        .kept()
        .form(
            "--sector-size",
            "Sector size in bytes",
            "what an image needs, from the class, or 4096",
        )
        .help("Logical sector size: 512 for disk images and file systems made on ordinary disks, or 4096"),
    setting("checksums", Switch)
        .kept()
        .form("--checksums", "Checksums", "from the class, or on")
        .help(
            "Check every read against checksums, and repair damage; `volume set` converts the data while it is in use",
        ),
    setting("encrypted", Flag).is(Fixed),
    setting("protected", Flag)
        .is(Later)
        .kept()
        .form("--protect", "", "")
        .help("Refuse to delete the volume or roll it back, also with --force"),
    setting("iops", NUMBER)
        .at("limits/iops")
        .is(Later)
        .form("--iops", "IOPS", "no limit")
        .help("Maximum read and write requests per second; 0 means no limit"),
    setting("bandwidth", Rate)
        .at("limits/bytes_per_second")
        .is(Later)
        .form("--bandwidth", "Bandwidth per second", "no limit")
        .help("Maximum bytes read and written per second, such as 200Mi; 0 means no limit"),
    setting("properties", Properties)
        .is(Later)
        .form("--property", "", "")
        .help("Set a property (label); `KEY=` removes it"),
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
