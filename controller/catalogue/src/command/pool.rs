//! Pools as they are asked for.

use serde::{Deserialize, Serialize};

/// Kinds of pools.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PoolKind {
    /// A directory.
    #[default]
    File,
    /// An LVM thin pool.
    LvmThin,
}

impl PoolKind {
    /// As it is stored and told.
    pub fn word(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::LvmThin => "lvm-thin",
        }
    }

    /// The kind of this word.
    pub fn from_word(word: &str) -> Option<Self> {
        [Self::File, Self::LvmThin]
            .into_iter()
            .find(|kind| kind.word() == word)
    }
}

/// A disk as it was when it was chosen.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Device {
    /// `/dev/…`.
    pub path: String,
    /// Bytes.
    pub size: u64,
    /// As its node told.
    pub model: String,
    /// As its node told.
    pub serial: String,
    /// As its node told; older ones told none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<DiskIdentity>,
    /// To overwrite what is on it; without, it is taken only while it is blank.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consent: Option<Consent>,
}

/// To lose what a disk held when somebody was asked, and nothing that came on it later.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Consent {
    /// Why the disk could not be had, as somebody was told.
    pub shown: String,
    /// As its node told. Only the node makes something of it.
    pub content: String,
}

/// What tells a disk from others of its size, model and serial number. Only its node makes something of it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskIdentity {
    /// World-wide name.
    pub wwid: String,
    /// In which boot it had its number.
    pub boot_id: String,
    /// As the kernel counts disks.
    pub number: u64,
}

/// See [`super::Action::CreatePool`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PoolWish {
    /// Pool.
    pub name: String,
    /// Node.
    pub node: String,
    /// What kind it is of.
    #[serde(default)]
    pub kind: PoolKind,
    /// Directory; `VG/POOL` of a thin pool.
    pub dir: String,
    /// Disks of which a thin pool is made.
    #[serde(default)]
    pub devices: Vec<Device>,
    /// A volume group that Stor did not make may be used.
    #[serde(default)]
    pub adopt: bool,
    /// Tags, sorted, each once.
    pub tags: Vec<String>,
    /// Limit of promised over capacity, in thousandths: whole numbers are equal everywhere.
    pub overprovision_milli: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It covered whatever was on any of the disks: nobody agreed to lose what is there now.
    #[test]
    fn consent_of_older_versions_is_none() {
        let old = r#"{"name":"sp01","node":"s1","kind":"lvm-thin","dir":"vg/thin","adopt":false,"wipe":true,"tags":[],
            "overprovision_milli":20000,"devices":[{"path":"/dev/sdb","size":1,"model":"M","serial":"S"}]}"#;
        let wish: PoolWish = serde_json::from_str(old).unwrap();
        assert_eq!(wish.devices.len(), 1);
        assert_eq!(wish.devices[0].consent, None);
    }
}
