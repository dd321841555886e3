//! The settings of each kind of object. The flags of `storctl`, its files with their JSON schema, and the console's forms
//! follow these tables.

use serde_json::Value;
use stor_api::calls::{Call, Method};
use stor_api::objects::Page;

mod change;
mod tables;
mod value;
mod values;

pub use change::{Change, Request};
pub use tables::PLACEMENT;
use tables::{CLASS, NODE, POOL, REMOTE, SCHEDULE, TENANT, VOLUME};
pub use value::{entries, exact_size, overprovision, tag};
pub use values::{Values, at, is_internal, misspelled_setting};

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

    /// The first page of the objects of this kind.
    pub fn list(self) -> Call<Page<Value>> {
        Call::new(Method::GET, &[self.section()]).returning()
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
    /// A number of days.
    Days,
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
    /// A list whose order does not matter. The function checks and normalizes an item.
    Set(fn(&str) -> Result<String, String>),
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
    /// The flag of `storctl`. Empty for an argument, and for a setting that only a file has.
    pub flag: &'static str,
    /// The help of the flag, without the default.
    pub help: &'static str,
    /// The label in a form. Empty for a setting that no form shows.
    pub label: &'static str,
    /// The default in words, or an example for a setting that has none.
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
        help: "",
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

    const fn help(self, help: &'static str) -> Self {
        Self { help, ..self }
    }

    /// A placement rule of a class, as a volume has it.
    const fn of_volume(self, path: &'static str, hint: &'static str) -> Self {
        Self {
            hint,
            ..self.at(path).is(Rule::Fixed).kept()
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
            (None, Type::Set(_)) => "[]",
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
