//! Other spellings of commands, for the habits of users of kubectl, Docker and LINSTOR.

use std::ffi::OsString;

use clap::Command;

/// Aliases of nouns, besides the plural. They are not shown in the help.
const NOUNS: [(&str, &[&str]); 6] = [
    ("volume", &["v", "vol"]),
    ("node", &["n"]),
    ("pool", &["sp", "storage-pool"]),
    ("snapshot", &["s", "snap"]),
    ("replica", &["r"]),
    ("class", &["classes"]),
];

/// Aliases of verbs. The first one of each is shown in the help.
const VERBS: [(&str, &[&str]); 7] = [
    ("list", &["ls", "l"]),
    ("describe", &["get", "show", "info"]),
    ("delete", &["rm", "remove", "d"]),
    ("remove", &["rm", "delete"]),
    ("create", &["new", "c"]),
    ("resize", &["expand"]),
    ("drain", &["evacuate"]),
];

fn aliases(table: &[(&str, &'static [&'static str])], name: &str) -> &'static [&'static str] {
    let entry = table.iter().find(|(command, _)| *command == name);
    entry.map_or(&[], |(_, aliases)| aliases)
}

/// Adds the aliases to every noun and verb.
pub(super) fn add(program: Command) -> Command {
    program.mut_subcommands(|noun| {
        let name = noun.get_name().to_owned();
        let plural = (noun.has_subcommands() && !name.ends_with('s')).then(|| format!("{name}s"));
        noun.aliases(aliases(&NOUNS, &name))
            .aliases(plural)
            .mut_subcommands(|verb| match aliases(&VERBS, verb.get_name()).split_first() {
                Some((shown, others)) => verb.visible_alias(shown).aliases(others),
                None => verb,
            })
    })
}

/// Rewrites of a command line that did not parse: `get volume db1` has the verb first, and `volume get` without a
/// name means `volume list`.
pub(super) fn rewrites(program: &Command, words: &[OsString]) -> Vec<Vec<OsString>> {
    let is_command = |noun: &OsString, verb: &OsString| {
        let noun = program.find_subcommand(noun);
        noun.is_some_and(|noun| verb == "get" || noun.find_subcommand(verb).is_some())
    };
    let found = words
        .windows(2)
        .enumerate()
        .skip(1)
        .find_map(|(at, pair)| match pair {
            [noun, verb] | [verb, noun] if is_command(noun, verb) => Some((at, noun, verb)),
            _ => None,
        });
    let Some((at, noun, verb)) = found else {
        return Vec::new();
    };
    let with = |verb: OsString| {
        let mut words = words.to_vec();
        words.splice(at..at + 2, [noun.clone(), verb]);
        words
    };
    let mut rewrites = vec![with(verb.clone())];
    if verb == "get" {
        rewrites.push(with("list".into()));
    }
    rewrites
}
