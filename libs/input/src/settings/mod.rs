//! The kinds of objects and their fields. Parsing, dumps, comparison and the JSON schema follow these tables.

use serde_json::Value;
use stor_api::name::TransportKind;

use super::value::Type::{
    self, Checked, Choice, Count, Factor, Flag, Millis, Properties, Rate, SectorSize, Set, Size, Switch,
    Text, VolumeSize,
};
use crate::parse;
use Rule::{Fixed, Later, Local, Rising};

/// A kind of object, in the order of creation. Remotes come early, because only their creation tests the secrets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Tenant,
    Remote,
    Node,
    Pool,
    Class,
    Volume,
    Schedule,
}

impl Kind {
    pub(super) const ALL: [Self; 7] = [
        Self::Tenant,
        Self::Remote,
        Self::Node,
        Self::Pool,
        Self::Class,
        Self::Volume,
        Self::Schedule,
    ];

    fn row(self) -> (&'static str, &'static str, &'static [Field]) {
        match self {
            Self::Tenant => ("tenant", "tenants", TENANT),
            Self::Remote => ("remote", "remotes", REMOTE),
            Self::Node => ("node", "nodes", NODE),
            Self::Pool => ("pool", "pools", POOL),
            Self::Class => ("class", "classes", CLASS),
            Self::Volume => ("volume", "volumes", VOLUME),
            Self::Schedule => ("schedule", "schedules", SCHEDULE),
        }
    }

    pub(super) fn noun(self) -> &'static str {
        self.row().0
    }

    /// The key in a file, and the collection in the API.
    pub(super) fn section(self) -> &'static str {
        self.row().1
    }

    pub(super) fn fields(self) -> &'static [Field] {
        self.row().2
    }
}

/// How a field reaches the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    /// It is set at creation, and can change.
    Mutable,
    /// It can only increase, because a lower value deletes data.
    Rising,
    /// It is set at creation for good.
    Fixed,
    /// It has its own request, also for a new object.
    Later,
    /// The cluster does not report it, so it is neither dumped nor compared.
    Local,
}

/// What it means that a file omits a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Omitted {
    Default,
    /// An existing object keeps its value, and the cluster chooses that of a new one.
    Kept,
    Error,
}

/// A setting of an object.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) ty: Type,
    /// The path in the API's object. Its last segment is the key in requests.
    pub(super) path: &'static str,
    pub(super) rule: Rule,
    pub(super) omitted: Omitted,
    /// The kind of object that the value must name.
    pub(super) refers_to: Option<Kind>,
    /// JSON, unless the default is the empty value of the type.
    default: Option<&'static str>,
}

const fn field(name: &'static str, ty: Type) -> Field {
    Field {
        name,
        ty,
        path: name,
        rule: Rule::Mutable,
        omitted: Omitted::Default,
        refers_to: None,
        default: None,
    }
}

impl Field {
    const fn at(self, path: &'static str) -> Self {
        Self { path, ..self }
    }

    const fn is(self, rule: Rule) -> Self {
        Self { rule, ..self }
    }

    const fn kept(mut self) -> Self {
        self.omitted = Omitted::Kept;
        self
    }

    const fn required(mut self) -> Self {
        self.omitted = Omitted::Error;
        self
    }

    const fn names(mut self, kind: Kind) -> Self {
        self.refers_to = Some(kind);
        self
    }

    const fn or(mut self, default: &'static str) -> Self {
        self.default = Some(default);
        self
    }

    /// The value that the API omits, and with which a request resets the field.
    pub(super) fn default_value(&self) -> Value {
        self.default
            .and_then(|json| json.parse().ok())
            .unwrap_or_else(|| self.ty.empty())
    }

    pub(super) fn request_key(&self) -> &'static str {
        self.path.rsplit_once('/').map_or(self.path, |(_, key)| key)
    }
}

/// A number that every JSON reader keeps exact.
const NUMBER: Type = Count(0, (1 << 53) - 1);
const SHORT: Type = Count(0, 65_535);
const REPLICAS: Type = Count(1, 8);
const PROPERTY_KEY: Type = Checked(parse::property_key);
const DIRECTORY: Type = Checked(|text| Ok(text.trim_end_matches('/').to_owned()));
const CRON: Type = Checked(|text| Ok(text.split_whitespace().collect::<Vec<_>>().join(" ")));
const MAX_IOPS: Field = field("max_iops", NUMBER).at("ceiling/iops").is(Later);
const MAX_BANDWIDTH: Field = field("max_bandwidth", Rate)
    .at("ceiling/bytes_per_second")
    .is(Later);

const TENANT: &[Field] = &[
    field("name", Checked(parse::tenant_name)).required(),
    field("pools", Set),
    field("quota", Size).at("quota_bytes"),
    field("quota_volumes", NUMBER),
    field("quota_snapshots", NUMBER),
    MAX_IOPS,
    MAX_BANDWIDTH,
];

const REMOTE: &[Field] = &[
    field("name", Checked(parse::existing)).required(),
    field("url", Text).is(Fixed).required(),
    field("endpoint", Text),
    field("region", Text),
    field("proxy", Text),
    field("virtual_hosted", Flag),
    field("instance_credentials", Flag).is(Fixed),
    field("encrypted", Flag).is(Fixed),
    field("bandwidth_limit", Rate).at("max_bytes_per_second"),
    field("tenants", Set).names(Kind::Tenant),
    field("credentials_file", Text).is(Local),
    field("credentials_env", Text).is(Local),
    field("passphrase_file", Text).is(Local),
    field("passphrase_env", Text).is(Local),
    field("endpoint_ca_file", Text).is(Local),
    field("proxy_file", Text).is(Local),
];

const NODE: &[Field] = &[
    field("name", Checked(parse::node_name)).required(),
    field("properties", Properties).is(Later),
];

const POOL: &[Field] = &[
    field("name", Checked(parse::pool_name)).required(),
    field("node", Checked(parse::node_name))
        .names(Kind::Node)
        .required(),
    field("dir", DIRECTORY).is(Fixed).kept(),
    field("lvm_thin", Text).is(Fixed).kept(),
    field("devices", Set).is(Fixed).kept(),
    field("tags", Set),
    field("overprovision", Factor).or("20.0"),
    field("adopt", Flag).is(Local),
];

const CLASS: &[Field] = &[
    field("name", Checked(parse::class_name)).required(),
    field("replicas", REPLICAS).or("2"),
    field("pool", Checked(parse::pool_name)),
    field("tags", Set),
    field("spread", PROPERTY_KEY),
    field("together", PROPERTY_KEY),
    field("transport", Choice(&TransportKind::NAMES)),
    field("scrub_days", SHORT).or("null"),
    field("sector_size", SectorSize).or("4096"),
    field("checksums", Switch).or(r#""on""#),
    field("locality", Choice(&["off", "best-effort"])).or(r#""off""#),
    field("silence_timeout", Millis)
        .at("silence_timeout_ms")
        .or("1500"),
    field("request_timeout", Millis)
        .at("request_timeout_ms")
        .or("10000"),
    MAX_IOPS,
    MAX_BANDWIDTH,
];

const VOLUME: &[Field] = &[
    field("name", Checked(parse::volume_name)).required(),
    field("size", VolumeSize).at("size_bytes").is(Rising).required(),
    field("class", Text).names(Kind::Class).kept(),
    field("tenant", Text).names(Kind::Tenant).is(Fixed).kept(),
    field("replicas", REPLICAS).is(Rising).kept(),
    field("min_in_sync", REPLICAS).kept(),
    field("pool", Checked(parse::pool_name))
        .at("rules/pool")
        .is(Fixed)
        .kept(),
    field("tags", Set).at("rules/tags").is(Fixed).kept(),
    field("spread", PROPERTY_KEY).at("rules/spread").is(Fixed).kept(),
    field("together", PROPERTY_KEY)
        .at("rules/together")
        .is(Fixed)
        .kept(),
    field("sector_size", SectorSize).is(Fixed).kept(),
    field("checksums", Switch).kept(),
    field("encrypted", Flag).is(Fixed),
    field("protected", Flag).is(Later).kept(),
    field("iops", NUMBER).at("limits/iops").is(Later),
    field("bandwidth", Rate).at("limits/bytes_per_second").is(Later),
    field("properties", Properties).is(Later),
    field("key_file", Text).is(Local),
    field("key_env", Text).is(Local),
];

const SCHEDULE: &[Field] = &[
    field("name", Checked(parse::existing)).required(),
    field("cron", CRON).required(),
    field("time_zone", Text).or(r#""UTC""#),
    field("volume", Text).at("target/volume").names(Kind::Volume),
    field("class", Text).at("target/class").names(Kind::Class),
    field("selector", Properties).at("target/selector"),
    field("catalogue", Flag).at("target/catalogue").is(Fixed),
    field("remote", Text).names(Kind::Remote).is(Fixed),
    field("keep", SHORT).is(Rising),
    field("keep_daily", SHORT).is(Rising),
    field("keep_weekly", SHORT).is(Rising),
    field("keep_monthly", SHORT).is(Rising),
    field("freeze", Flag),
    field("group", Flag),
    field("verify_every", SHORT),
    field("full_every", SHORT),
    field("paused", Flag),
];

/// The placement rules that a volume has or takes from its class.
pub(super) const PLACEMENT: [&str; 4] = ["pool", "tags", "spread", "together"];
