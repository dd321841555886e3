//! The settings of each kind of object. `storctl apply`, its JSON schema and the console's forms follow these
//! tables.

use serde_json::Value;

mod tables;

pub use tables::PLACEMENT;
use tables::{CLASS, NODE, POOL, REMOTE, SCHEDULE, TENANT, VOLUME};

/// A kind of object, in the order of creation. Remotes come early, because only their creation tests the secrets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the variants are the nouns of `storctl`")]
pub enum Kind {
    Tenant,
    Remote,
    Node,
    Pool,
    Class,
    Volume,
    Schedule,
}

impl Kind {
    /// All kinds, in order.
    pub const ALL: [Self; 7] = [
        Self::Tenant,
        Self::Remote,
        Self::Node,
        Self::Pool,
        Self::Class,
        Self::Volume,
        Self::Schedule,
    ];

    const fn row(self) -> (&'static str, &'static str, &'static [Setting]) {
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

    /// The noun of `storctl`.
    pub fn noun(self) -> &'static str {
        self.row().0
    }

    /// The key in a file, and the collection in the API.
    pub fn section(self) -> &'static str {
        self.row().1
    }

    /// The table of this kind. It starts with the name.
    pub const fn settings(self) -> &'static [Setting] {
        self.row().2
    }

    /// The setting of this name. In a constant, an unknown name is a compile error.
    #[expect(clippy::panic, reason = "only constants call it")]
    pub const fn setting(self, name: &str) -> &'static Setting {
        let mut rest = self.settings();
        while let [setting, others @ ..] = rest {
            if setting.name.eq_ignore_ascii_case(name) {
                return setting;
            }
            rest = others;
        }
        panic!("unknown setting")
    }
}

/// The type of a setting.
#[derive(Clone, Copy, Debug)]
pub enum Type {
    /// Any text.
    Text,
    /// Text that a function checks and normalizes.
    Checked(fn(&str) -> Result<String, String>),
    /// One of these words.
    Choice(&'static [&'static str]),
    /// True or false.
    Flag,
    /// A flag that the API spells `on` or `off`.
    Switch,
    /// A whole number between two inclusive bounds.
    Count(u64, u64),
    /// A factor of overprovisioning.
    Factor,
    /// Bytes.
    Size,
    /// Bytes, within the limits of a volume.
    VolumeSize,
    /// 512 or 4096 bytes.
    SectorSize,
    /// Bytes per second.
    Rate,
    /// A duration in milliseconds.
    Millis,
    /// The time for which a deleted volume is kept, in seconds.
    KeepDeleted,
    /// A list whose order does not matter.
    Set,
    /// Keys with their values.
    Properties,
}

/// How a setting reaches the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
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

/// What it means that a file omits a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Omitted {
    /// The setting takes its default.
    Default,
    /// An existing object keeps its value, and the cluster chooses that of a new one.
    Kept,
    /// The file is refused.
    Error,
}

/// A setting of an object.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    /// The key in a file.
    pub name: &'static str,
    /// The type of its values.
    pub ty: Type,
    /// The path in the API's object. Its last segment is the key in requests.
    pub path: &'static str,
    /// Whether it can change.
    pub rule: Rule,
    /// What a file without it means.
    pub omitted: Omitted,
    /// The kind of object that the value must name.
    pub refers_to: Option<Kind>,
    /// JSON, unless the default is the empty value of the type.
    default: Option<&'static str>,
    /// The flag of `storctl`. Empty for an argument, and for a setting that no form shows.
    pub flag: &'static str,
    /// The label in a form.
    pub label: &'static str,
    /// An example in a form, or the default.
    pub hint: &'static str,
    /// The flag of `storctl` that resets the setting, if its own flag cannot.
    pub reset_flag: Option<&'static str>,
}

const fn setting(name: &'static str, ty: Type) -> Setting {
    Setting {
        name,
        ty,
        path: name,
        rule: Rule::Mutable,
        omitted: Omitted::Default,
        refers_to: None,
        default: None,
        flag: "",
        label: "",
        hint: "",
        reset_flag: None,
    }
}

impl Setting {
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

    const fn form(self, flag: &'static str, label: &'static str, hint: &'static str) -> Self {
        Self {
            flag,
            label,
            hint,
            ..self
        }
    }

    const fn reset_by(mut self, flag: &'static str) -> Self {
        self.reset_flag = Some(flag);
        self
    }

    /// The value that the API omits, and with which a request resets the setting, as JSON.
    pub const fn default_json(&self) -> &'static str {
        match (self.default, self.ty) {
            (Some(json), _) => json,
            (None, Type::Text | Type::Checked(_) | Type::Choice(_) | Type::Switch) => r#""""#,
            (None, Type::Flag) => "false",
            (None, Type::Set) => "[]",
            (None, Type::Properties) => "{}",
            (None, _) => "0",
        }
    }

    /// The value of [`Self::default_json`].
    pub fn default_value(&self) -> Value {
        self.default_json().parse().unwrap_or_default()
    }

    /// The key in a request.
    pub const fn request_key(&self) -> &'static str {
        let mut before = self.path.as_bytes();
        while let [rest @ .., last] = before {
            if *last == b'/' {
                break;
            }
            before = rest;
        }
        self.path.split_at(before.len()).1
    }
}

/// A size in the largest unit that needs no rounding.
pub fn exact_size(bytes: u64) -> String {
    let mut units = [(40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")].into_iter();
    let unit = units.find(|(shift, _)| bytes > 0 && bytes.trailing_zeros() >= *shift);
    let (shift, unit): (u32, _) = unit.unwrap_or((0, "B"));
    format!("{}{unit}", bytes >> shift)
}
