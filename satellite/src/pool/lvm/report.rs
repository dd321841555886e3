//! What LVM reports of logical volumes.

use serde_json::Value;

use super::command::Lvm;
use crate::pool::subprocess::CommandError;

/// What is asked for.
const FIELDS: &str = "vg_name,vg_uuid,vg_tags,vg_missing_pv_count,lv_name,lv_uuid,lv_tags,lv_size,segtype,pool_lv,\
    lv_active,lv_kernel_major,lv_kernel_minor,lv_metadata_size,chunk_size,zero,lv_when_full,\
    lv_health_status,thin_id,transaction_id";

/// A logical volume.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lv {
    /// Of its volume group.
    pub group: Group,
    /// Name, of a hidden one without its brackets.
    pub name: String,
    /// LVM's own identity of it.
    pub uuid: String,
    /// Tags.
    pub tags: Vec<String>,
    /// Bytes.
    pub size: u64,
    /// `thin`, `thin-pool`, `linear` …
    pub segment: String,
    /// The thin pool it is in.
    pub pool: String,
    /// It can be used.
    pub active: bool,
    /// The kernel's number of it, while it is active.
    pub device: Option<(u32, u32)>,
    /// Of a thin pool: bytes of its metadata.
    pub metadata_size: u64,
    /// Of a thin pool: a chunk is zeroed before it is used.
    pub zeroes: bool,
    /// Of a thin pool: `error` or `queue`.
    pub when_full: String,
    /// LVM's word for what is wrong.
    pub health: String,
    /// Of a thin volume: its number in the pool.
    pub number: Option<u32>,
    /// Of a thin pool: how many changes of its volumes LVM has begun. Of a thin volume: how many there were before it.
    pub transaction: Option<u64>,
}

/// A volume group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Group {
    /// Name.
    pub name: String,
    /// LVM's own identity of it.
    pub uuid: String,
    /// Tags.
    pub tags: Vec<String>,
    /// Disks of it that are away.
    pub missing: u64,
}

impl Lv {
    /// It carries the tag.
    pub fn has(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own == tag)
    }

    /// What stands behind `key=` in one of its tags.
    pub fn tagged(&self, key: &str) -> Option<&str> {
        tagged(&self.tags, key)
    }
}

impl Group {
    /// It carries the tag.
    pub fn has(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own == tag)
    }

    /// What stands behind `key=` in one of its tags.
    pub fn tagged(&self, key: &str) -> Option<&str> {
        tagged(&self.tags, key)
    }
}

fn tagged<'a>(tags: &'a [String], key: &str) -> Option<&'a str> {
    tags.iter()
        .find_map(|tag| tag.strip_prefix(key)?.strip_prefix('='))
}

/// All logical volumes of a volume group, hidden ones too; none when there is no such group, or nothing in it.
pub fn volumes(lvm: &Lvm, group: &str) -> Result<Vec<Lv>, CommandError> {
    // By its name, not by a selection: LVM would wait for commands that hold other groups.
    match lvm.report_of(group, "lvs", &["--all", "-o", FIELDS]) {
        // Also when there is no such group.
        Err(CommandError::Failed { .. }) if self::group(lvm, group)?.is_none() => Ok(Vec::new()),
        report => Ok(rows(&report?, "lv").map(volume).collect()),
    }
}

/// A volume group, if there is one of this name; refuses to choose between several.
pub fn group(lvm: &Lvm, name: &str) -> Result<Option<Group>, CommandError> {
    const FIELDS: [&str; 2] = ["-o", "vg_name,vg_uuid,vg_tags,vg_missing_pv_count"];
    // As in `volumes`.
    let report = match lvm.report_of(name, "vgs", &FIELDS) {
        // There is none, or several, of which LVM shows none: this looks at all groups, and waits for nobody.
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
        return Err(CommandError::SameName {
            name: name.to_owned(),
            remedy: rename(&found, lvm.node()),
        });
    }
    Ok(found.pop())
}

/// How to tell groups of one name apart again. Those that are known to be another node's have come here with its disks.
fn rename(groups: &[Group], node: &str) -> String {
    let owner = |group: &Group| group.tagged("stor.node").map(str::to_owned);
    let others = groups
        .iter()
        .filter(|group| owner(group).is_some_and(|owner| owner != node));
    let mut others: Vec<_> = others.collect();
    if others.is_empty() {
        others = groups.iter().collect();
    }
    let command = |group: &Group| {
        let whose = owner(group).map_or_else(String::new, |owner| format!(" (of node {owner})"));
        format!("`vgrename {} NEWNAME`{whose}", group.uuid)
    };
    others.into_iter().map(command).collect::<Vec<_>>().join(" or ")
}

/// The disks of volume groups: path, and the group's name, which is empty for a disk in none.
pub fn disks(lvm: &Lvm) -> Result<Vec<(String, String)>, CommandError> {
    // All groups are looked at, and none is waited for.
    let report = lvm.report("pvs", &["--readonly", "-o", "pv_name,vg_name"])?;
    Ok(rows(&report, "pv")
        .map(|row| (text(row, "pv_name"), text(row, "vg_name")))
        .collect())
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
        zeroes: text(row, "zero") == "zero",
        when_full: text(row, "lv_when_full"),
        health: text(row, "lv_health_status"),
        number: part("thin_id"),
        transaction: number(row, "transaction_id"),
    }
}

/// Numbers are texts in LVM's older JSON and numbers in its newer.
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
    fn of_groups_of_one_name_the_one_that_came_from_elsewhere_is_to_be_renamed() {
        let group = |uuid: &str, tags: &[&str]| Group {
            uuid: uuid.to_owned(),
            tags: tags.iter().map(|tag| (*tag).to_owned()).collect(),
            ..Group::default()
        };
        let (ours, theirs) = (group("a", &["stor.node=s1"]), group("b", &["stor.node=s2"]));
        let wanted = "`vgrename b NEWNAME` (of node s2)";
        assert_eq!(rename(&[ours, theirs.clone()], "s1"), wanted);
        let adopted = group("c", &[]);
        assert_eq!(rename(&[adopted.clone(), theirs], "s1"), wanted);
        let both = "`vgrename c NEWNAME` or `vgrename c NEWNAME`";
        assert_eq!(rename(&[adopted.clone(), adopted], "s1"), both);
    }

    #[test]
    fn both_of_lvms_ways_to_write_json_are_read() {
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
