//! The examples in the help of each command. They are written in `examples.txt`.

use std::sync::LazyLock;

use clap::Command;

/// Paragraphs of a `# comment` line and a command line.
const EXAMPLES: &str = include_str!("examples.txt");

/// Maximum number of examples in one help text.
const MAX_SHOWN: usize = 4;

const TEMPLATE: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}{all-args}{after-help}";

/// Each example as its comment and its command line.
pub(super) fn all() -> impl Iterator<Item = (&'static str, &'static str)> {
    // Every start of storctl looks through them for each command.
    static PARSED: LazyLock<Vec<(&str, &str)>> = LazyLock::new(|| {
        EXAMPLES
            .split("\n\n")
            .filter_map(|paragraph| paragraph.trim().split_once('\n'))
            .collect()
    });
    PARSED.iter().copied()
}

/// The examples of the command at `path`, such as `storctl volume create`, or of its subcommands.
pub(super) fn of(path: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let followed = format!("{path} ");
    all().filter(move |(_, line)| line.ends_with(path) || line.contains(&followed))
}

/// Adds the examples to `command` and its subcommands, above the options.
pub(super) fn add(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let style = *command.get_styles().get_header();
    command
        .help_template(TEMPLATE)
        .before_help(format!("{style}Examples:{style:#}{}", lines(&path)))
        .mut_subcommands(|subcommand| add(subcommand, &path))
}

/// Adds the examples to the description, which is where a man page has room for them.
pub(super) fn add_to_man_page(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let about = command.get_about().map_or_default(ToString::to_string);
    command
        .long_about(format!("{about}.\n\nExamples:\n{}", lines(&path)))
        .mut_subcommands(|subcommand| add_to_man_page(subcommand, &path))
}

fn lines(path: &str) -> String {
    let examples = of(path.trim_start()).take(MAX_SHOWN);
    examples
        .flat_map(|(comment, line)| ["\n  ", comment, "\n  ", line])
        .collect()
}
