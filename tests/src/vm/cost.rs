//! CPU time accounting for the processes of a virtual machine, to show where a test spends its time.

use std::collections::BTreeMap;
use std::fs;

/// CPU seconds used by the processes of one program, and by their exited children.
type CpuTime = (f64, f64);

/// Clock ticks per second in `/proc/PID/stat`; 100 on all architectures.
const TICKS_PER_SECOND: f64 = 100.0;

/// One line for each program that has used more than a second of CPU time, highest first.
pub fn report() -> String {
    let mut costs: BTreeMap<String, CpuTime> = BTreeMap::new();
    // Use only numeric entries: /proc/self and similar entries are aliases and would count a process twice.
    let is_process = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().parse::<u32>().is_ok();
    for entry in fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter(is_process)
    {
        let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
        if let Some((name, own, children)) = parse_stat(&stat) {
            let cost = costs.entry(name).or_default();
            *cost = (cost.0 + own, cost.1 + children);
        }
    }
    let mut costs: Vec<_> = costs
        .into_iter()
        .filter(|(_, cost)| cost.0 + cost.1 > 1.0)
        .collect();
    costs.sort_by(|(_, one), (_, other)| (other.0 + other.1).total_cmp(&(one.0 + one.1)));
    let line =
        |(name, (own, children)): &(String, CpuTime)| format!("{name}: {own:.1} s, children {children:.1} s");
    costs.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Parses `/proc/PID/stat` into the process name, its CPU time and its children's CPU time.
fn parse_stat(stat: &str) -> Option<(String, f64, f64)> {
    // The process name is in parentheses and may contain any character.
    let (name, rest) = stat.rsplit_once(')')?;
    let name = name.split_once('(')?.1.to_owned();
    let ticks = |from: usize| {
        let two = rest.split_ascii_whitespace().skip(from).take(2);
        two.filter_map(|word| word.parse::<f64>().ok()).sum::<f64>() / TICKS_PER_SECOND
    };
    Some((name, ticks(11), ticks(13)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_line_is_parsed() {
        let line = "7 (a (b) c) S 1 7 7 0 -1 4194560 9 9 9 9 150 50 300 100 20 0 1 0 5";
        assert_eq!(parse_stat(line), Some(("a (b) c".to_owned(), 2.0, 4.0)));
    }
}
