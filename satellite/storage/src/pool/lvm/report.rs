//! Parsing of LVM reports on logical volumes, volume groups and physical volumes.

use serde_json::Value;

use super::command::Lvm;
use crate::pool::subprocess::CommandError;

/// The report fields requested for logical volumes.
const FIELDS: &str = "vg_name,vg_uuid,vg_tags,vg_missing_pv_count,vg_size,vg_free,vg_extent_size,\
    lv_name,lv_uuid,lv_tags,lv_size,segtype,pool_lv,lv_active,lv_kernel_major,lv_kernel_minor,lv_metadata_size,chunk_size,\
    zero,lv_when_full,lv_health_status,thin_id,transaction_id";

/// A logical volume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lv {
    /// The volume group that contains the volume.
    pub group: Group,
    /// The name. For a hidden volume, without the brackets.
    pub name: String,
    /// The UUID assigned by LVM.
    pub uuid: String,
    /// LVM tags.
    pub tags: Vec<String>,
    /// Size in bytes.
    pub size: u64,
    /// Segment type, such as `thin`, `thin-pool` or `linear`.
    pub segment: String,
    /// The thin pool that contains the volume.
    pub pool: String,
    /// Whether the volume is active.
    pub active: bool,
    /// The major and minor device number, while the volume is active.
    pub device: Option<(u32, u32)>,
    /// Thin pools only: metadata size in bytes.
    pub metadata_size: u64,
    /// Thin pools only: chunk size in bytes.
    pub chunk: u64,
    /// Thin pools only: whether a chunk is zeroed before first use.
    pub zeroes: bool,
    /// Thin pools only: behaviour when full, `error` or `queue`.
    pub when_full: String,
    /// LVM's health status.
    pub health: String,
    /// Thin volumes only: the thin device id within the pool.
    pub thin_id: Option<u32>,
    /// The transaction id. For a thin pool, the number of volume changes that LVM has started. For a thin
    /// volume, the number of changes before its creation.
    pub transaction: Option<u64>,
}

/// A volume group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Group {
    /// The group's name.
    pub name: String,
    /// The UUID assigned by LVM.
    pub uuid: String,
    /// LVM tags.
    pub tags: Vec<String>,
    /// The number of missing disks.
    pub missing: u64,
    /// Its size in bytes.
    pub size: u64,
    /// The bytes that no volume has.
    pub free: u64,
    /// The unit of allocation, in bytes.
    pub extent: u64,
}

/// A physical volume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pv {
    /// One of its device paths.
    pub path: String,
    /// The UUID assigned by LVM.
    pub uuid: String,
    /// The name of its group. Empty if it is in none.
    pub group: String,
    /// The bytes that no volume has.
    pub free: u64,
}

impl Lv {
    /// Whether the volume has the tag.
    pub fn has(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own == tag)
    }

    /// The value of the volume's `key=value` tag.
    pub fn tagged(&self, key: &str) -> Option<&str> {
        tagged(&self.tags, key)
    }
}

impl Group {
    /// Whether the group has the tag.
    pub fn has(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own == tag)
    }

    /// The value of the group's `key=value` tag.
    pub fn tagged(&self, key: &str) -> Option<&str> {
        tagged(&self.tags, key)
    }
}

fn tagged<'a>(tags: &'a [String], key: &str) -> Option<&'a str> {
    tags.iter()
        .find_map(|tag| tag.strip_prefix(key)?.strip_prefix('='))
}

/// All logical volumes of a volume group, including hidden ones. Empty if the group does not exist or has no
/// volumes.
pub fn volumes(lvm: &Lvm, group: &str) -> Result<Vec<Lv>, CommandError> {
    // Query by name. With `--select`, LVM would wait for commands that have locked other groups.
    match lvm.report_of(group, "lvs", &["--all", "-o", FIELDS]) {
        // The command also fails if the group does not exist.
        Err(CommandError::Failed { .. }) if self::group(lvm, group)?.is_none() => Ok(Vec::new()),
        report => Ok(rows(&report?, "lv").map(volume).collect()),
    }
}

/// The volume group with this name, if it exists. Fails if several groups have the name.
pub fn group(lvm: &Lvm, name: &str) -> Result<Option<Group>, CommandError> {
    const FIELDS: [&str; 2] = [
        "-o",
        "vg_name,vg_uuid,vg_tags,vg_missing_pv_count,vg_size,vg_free,vg_extent_size",
    ];
    // Query by name, for the same reason as in `volumes`.
    let report = match lvm.report_of(name, "vgs", &FIELDS) {
        // The command fails if no group or several groups have the name. The read-only query scans all groups
        // without waiting for locks.
        Err(CommandError::Failed { .. }) => {
            let select = format!("vg_name={name}");
            lvm.report(
                "vgs",
                &[&FIELDS[..], &["--readonly", "--select", &select]].concat(),
            )
        }
        report => report,
    }?;
    let mut found: Vec<_> = rows(&report, "vg").map(in_group).collect();
    if found.len() > 1 {
        return Err(CommandError::DuplicateGroup {
            name: name.to_owned(),
            remedy: rename_hint(&found, lvm.node()),
        });
    }
    Ok(found.pop())
}

/// The `vgrename` commands that resolve a duplicate group name. Prefers groups tagged for another node,
/// because those arrived with that node's disks.
fn rename_hint(groups: &[Group], node: &str) -> String {
    let owner = |group: &Group| group.tagged("stor.node").map(str::to_owned);
    let others = groups
        .iter()
        .filter(|group| owner(group).is_some_and(|owner| owner != node));
    let mut others: Vec<_> = others.collect();
    if others.is_empty() {
        others = groups.iter().collect();
    }
    let command = |group: &Group| {
        let suffix = owner(group).map_or_else(String::new, |owner| format!(" (of node {owner})"));
        format!("`stor-satellite lvm vgrename {} NEWNAME`{suffix}", group.uuid)
    };
    others.into_iter().map(command).collect::<Vec<_>>().join(" or ")
}

/// All physical volumes.
pub fn disks(lvm: &Lvm) -> Result<Vec<Pv>, CommandError> {
    // The read-only query scans all groups without waiting for locks.
    let report = lvm.report("pvs", &["--readonly", "-o", "pv_name,pv_uuid,vg_name,pv_free"])?;
    let disk = |row| Pv {
        path: text(row, "pv_name"),
        uuid: text(row, "pv_uuid"),
        group: text(row, "vg_name"),
        free: number(row, "pv_free").unwrap_or(0),
    };
    Ok(rows(&report, "pv").map(disk).collect())
}

/// Each physical volume's UUID with each thin pool of its group. Only the tags of the pools are filled in.
pub(super) fn thin_pools_by_disk(lvm: &Lvm) -> Result<Vec<(String, Lv)>, CommandError> {
    // Groups are matched by UUID, because disks from other machines may bring the same name.
    let disks = lvm.report("pvs", &["--readonly", "-o", "pv_uuid,vg_uuid"])?;
    let select = ["--select", "segtype=thin-pool"];
    let pools = lvm.report(
        "lvs",
        &[&["--readonly", "-o", "vg_uuid,lv_tags"], &select[..]].concat(),
    )?;
    let pools: Vec<_> = rows(&pools, "lv").map(volume).collect();
    let of_disk = |disk| {
        let in_group = pools
            .iter()
            .filter(move |pool| pool.group.uuid == text(disk, "vg_uuid"));
        in_group.map(move |pool| (text(disk, "pv_uuid"), pool.clone()))
    };
    Ok(rows(&disks, "pv").flat_map(of_disk).collect())
}

fn rows<'a>(report: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    let reports = report.get("report").and_then(Value::as_array);
    reports
        .into_iter()
        .flatten()
        .filter_map(move |part| part.get(kind)?.as_array())
        .flatten()
}

fn in_group(row: &Value) -> Group {
    Group {
        name: text(row, "vg_name"),
        uuid: text(row, "vg_uuid"),
        tags: list(row, "vg_tags"),
        missing: number(row, "vg_missing_pv_count").unwrap_or(0),
        size: number(row, "vg_size").unwrap_or(0),
        free: number(row, "vg_free").unwrap_or(0),
        extent: number(row, "vg_extent_size").unwrap_or(0),
    }
}

fn volume(row: &Value) -> Lv {
    let name = text(row, "lv_name");
    let part = |key| number(row, key).and_then(|number| u32::try_from(number).ok());
    Lv {
        group: in_group(row),
        name: name.trim_start_matches('[').trim_end_matches(']').to_owned(),
        uuid: text(row, "lv_uuid"),
        tags: list(row, "lv_tags"),
        size: number(row, "lv_size").unwrap_or(0),
        segment: text(row, "segtype"),
        pool: text(row, "pool_lv").trim_matches(['[', ']']).to_owned(),
        active: text(row, "lv_active") == "active",
        device: part("lv_kernel_major").zip(part("lv_kernel_minor")),
        metadata_size: number(row, "lv_metadata_size").unwrap_or(0),
        chunk: number(row, "chunk_size").unwrap_or(0),
        zeroes: text(row, "zero") == "zero",
        when_full: text(row, "lv_when_full"),
        health: text(row, "lv_health_status"),
        thin_id: part("thin_id"),
        transaction: number(row, "transaction_id"),
    }
}

/// Reads a field as text. LVM's older JSON format writes numbers as strings, and the newer one as numbers.
fn text(row: &Value, key: &str) -> String {
    match row.get(key) {
        Some(Value::String(text)) => text.trim().to_owned(),
        Some(Value::Number(number)) => number.to_string(),
        _ => String::new(),
    }
}

fn list(row: &Value, key: &str) -> Vec<String> {
    let words = |text: &str| -> Vec<String> {
        text.split(',')
            .map(str::trim)
            .filter(|word| !word.is_empty())
            .map(str::to_owned)
            .collect()
    };
    match row.get(key) {
        Some(Value::Array(all)) => all.iter().filter_map(Value::as_str).flat_map(words).collect(),
        _ => words(&text(row, key)),
    }
}

fn number(row: &Value, key: &str) -> Option<u64> {
    text(row, key).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_name_hint_prefers_group_of_other_node() {
        let group = |uuid: &str, tags: &[&str]| Group {
            uuid: uuid.to_owned(),
            tags: tags.iter().map(|tag| (*tag).to_owned()).collect(),
            ..Group::default()
        };
        let (ours, theirs) = (group("a", &["stor.node=s1"]), group("b", &["stor.node=s2"]));
        let wanted = "`stor-satellite lvm vgrename b NEWNAME` (of node s2)";
        assert_eq!(rename_hint(&[ours, theirs.clone()], "s1"), wanted);
        let adopted = group("c", &[]);
        assert_eq!(rename_hint(&[adopted.clone(), theirs], "s1"), wanted);
        let both = "`stor-satellite lvm vgrename c NEWNAME` or `stor-satellite lvm vgrename c NEWNAME`";
        assert_eq!(rename_hint(&[adopted.clone(), adopted], "s1"), both);
    }

    #[test]
    fn parses_old_and_new_json_formats() {
        let old = serde_json::json!({"report": [{"lv": [{"vg_name": "vg0", "vg_tags": "stor,stor.made", "vg_missing_pv_count": "1",
            "lv_name": "[thin_tmeta]", "lv_size": "16777216", "lv_kernel_major": "253", "lv_kernel_minor": "-1",
            "lv_active": "active", "zero": "unknown"}]}]});
        let row = volume(rows(&old, "lv").next().unwrap());
        assert_eq!(
            (row.name.as_str(), row.size, row.device),
            ("thin_tmeta", 16 << 20, None)
        );
        assert!(row.group.has("stor.made") && row.group.missing == 1 && row.active && !row.zeroes);
        let new = serde_json::json!({"report": [{"lv": [{"vg_tags": ["stor", "stor.pool=sp01"], "lv_size": 16_777_216,
            "lv_kernel_major": 253, "lv_kernel_minor": 4}]}], "log": []});
        let row = volume(rows(&new, "lv").next().unwrap());
        assert_eq!((row.size, row.device), (16 << 20, Some((253, 4))));
        assert_eq!(row.group.tagged("stor.pool"), Some("sp01"));
        assert_eq!(rows(&serde_json::json!([1]), "lv").count(), 0);
    }
}
