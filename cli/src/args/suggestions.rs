//! Tips for an unknown command: what a user of kubectl, linstor or rbd probably meant.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Other tools' words for kinds of objects, in the singular, and Stor's noun.
const KINDS: [(&[&str], &str); 5] = [
    (
        &[
            "pvc",
            "pv",
            "persistentvolumeclaim",
            "persistentvolume",
            "image",
            "rd",
            "resource-definition",
            "vd",
            "volume-definition",
        ],
        "volume",
    ),
    (&["resource"], "replica"),
    (
        &["sc", "storageclass", "storageclasses", "rg", "resource-group"],
        "class",
    ),
    (&["volumesnapshot"], "snapshot"),
    (&["physical-storage", "osd"], "disk"),
];

/// Other tools' commands, and Stor's. `NOUN` is the noun before the unknown word, or else `volume`.
const COMMANDS: [(&[&str], &str); 12] = [
    (&["trash"], "volume list --deleted"),
    (
        &["label", "annotate", "set-property"],
        "NOUN set NAME --property KEY=VALUE",
    ),
    (&["edit", "patch", "modify"], "NOUN set NAME"),
    (&["scale"], "volume set NAME --replicas COUNT"),
    (
        &["map", "mount", "make-available"],
        "volume attach NAME --node NODE",
    ),
    (&["unmap", "unmount", "umount"], "volume detach NAME"),
    (&["mv"], "volume rename NAME NEW-NAME"),
    (&["cp", "copy"], "volume clone NAME NEW-NAME"),
    (&["showmapped", "du"], "volume list"),
    (&["df"], "pool list"),
    (&["logs", "error-reports"], "event list"),
    (&["health", "cluster-info"], "status"),
];

/// Shorter names are aliases, which resemble too many words and explain nothing.
const MIN_SUGGESTION_LENGTH: usize = 3;

fn lookup(table: &[(&[&str], &'static str)], word: &str) -> Option<&'static str> {
    let singular = word.strip_suffix('s').unwrap_or(word);
    let entry = table
        .iter()
        .find(|(words, _)| words.contains(&word) || words.contains(&singular));
    entry.map(|(_, meant)| *meant)
}

/// Improves the error for an unknown command. Returns any other error unchanged.
pub(super) fn add(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let Some(ContextValue::String(unknown)) = error.get(ContextKind::InvalidSubcommand).cloned() else {
        return error;
    };
    let program = &super::command();
    let at = words
        .iter()
        .position(|word| *word == *unknown)
        .unwrap_or_default();
    let word = |index: usize| {
        words
            .get(index)
            .and_then(|word| word.to_str())
            .map(str::to_lowercase)
    };
    let (before, after) = (word(at.wrapping_sub(1)), word(at + 1));
    let noun = before.and_then(|before| program.find_subcommand(before));
    let is_verb = |verb: &str| {
        program
            .get_subcommands()
            .any(|noun| noun.find_subcommand(verb).is_some())
    };
    // As in `get pvc`, where the verb is fine.
    if let Some(kind) = after.as_ref().filter(|_| noun.is_none() && is_verb(&unknown))
        && let Some(meant) = lookup(&KINDS, kind)
    {
        let message = format!("unknown kind '{kind}'\n\n  tip: use `storctl {unknown} {meant}`\n");
        return clap::Error::raw(ErrorKind::InvalidSubcommand, message);
    }
    let similar = match error.remove(ContextKind::SuggestedSubcommand) {
        Some(ContextValue::Strings(similar)) => similar,
        _ => Vec::new(),
    };
    let similar: Vec<_> = similar
        .into_iter()
        .filter(|name| name.len() >= MIN_SUGGESTION_LENGTH)
        .collect();
    if let Some(meant) = meaning(program, noun, &unknown.to_lowercase(), after.as_deref()) {
        let tip = format!("use `storctl {meant}`");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    } else if !similar.is_empty() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(similar));
    }
    error
}

/// The command for an unknown word that follows `noun`, if any, and is followed by `next`.
fn meaning(program: &Command, noun: Option<&Command>, unknown: &str, next: Option<&str>) -> Option<String> {
    let verb_of =
        |noun: &str, verb: &str| Some(program.find_subcommand(noun)?.find_subcommand(verb)?.get_name());
    if let Some(command) = lookup(&COMMANDS, unknown) {
        let own = noun
            .map(Command::get_name)
            .filter(|noun| verb_of(noun, "set").is_some());
        return Some(command.replace("NOUN", own.unwrap_or("volume")));
    }
    if noun.is_some() {
        return None;
    }
    if let Some(noun) = lookup(&KINDS, unknown) {
        let verb = next.and_then(|verb| verb_of(noun, verb));
        return Some(format!("{noun} {}", verb.unwrap_or("list")));
    }
    // rbd has no noun for volumes, and kubectl none for `drain`.
    let with_noun = |noun| Some(format!("{noun} {}", verb_of(noun, unknown)?));
    ["volume", "node"].into_iter().find_map(with_noun)
}

#[cfg(test)]
mod tests {
    use super::super::{Invocation, command};
    use super::*;

    fn message(line: &str) -> String {
        let words: Vec<OsString> = format!("storctl {line}").split(' ').map(Into::into).collect();
        add(Invocation::parse(&words).unwrap_err(), &words).to_string()
    }

    #[test]
    fn commands_of_other_tools_lead_to_stors() {
        for (line, expected) in [
            ("trash list", "use `storctl volume list --deleted`"),
            ("resource list", "use `storctl replica list`"),
            ("rg c fast", "use `storctl class create`"),
            (
                "-o name get PVCs",
                "unknown kind 'pvcs'\n\n  tip: use `storctl get volume`",
            ),
            ("info db1", "use `storctl volume describe`"),
            ("cordon s1", "use `storctl node cordon`"),
            (
                "nodes label s1 a=b",
                "use `storctl node set NAME --property KEY=VALUE`",
            ),
            ("volme list", "'volume'"),
        ] {
            assert!(message(line).contains(expected), "{line}: {}", message(line));
        }
        assert!(!message("snooze").contains("'s'"));
    }

    #[test]
    fn every_suggested_command_parses() {
        for (_, suggested) in COMMANDS {
            let line = format!("storctl {suggested}")
                .replace("NOUN", "volume")
                .replace("COUNT", "2");
            if let Err(error) = command().try_get_matches_from(line.to_lowercase().split(' ')) {
                // `set` without a setting.
                assert!(line.ends_with("set NAME"), "{line}: {error}");
            }
        }
    }
}
