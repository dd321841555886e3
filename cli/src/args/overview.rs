//! The first help page, which lists the commands under headings. clap has only one heading for all of them.

use clap::Command;

const GROUPS: [(&str, &[&str]); 8] = [
    (
        "Getting started",
        &[
            "quickstart",
            "init",
            "join",
            "login",
            "logout",
            "context",
            "console",
        ],
    ),
    ("Volumes", &["volume", "class", "replica", "target"]),
    (
        "Snapshots and backups",
        &["snapshot", "backup", "remote", "schedule", "mirror"],
    ),
    (
        "Machines and disks",
        &[
            "cluster",
            "node",
            "disk",
            "pool",
            "rebalance",
            "controller",
            "engine",
        ],
    ),
    (
        "Monitoring",
        &["status", "top", "event", "wait", "webhook", "support-bundle"],
    ),
    ("Configuration in files", &["dump", "diff", "apply"]),
    ("Access", &["tenant", "token", "oidc", "session", "audit"]),
    ("About storctl", &["version", "man", "completion"]),
];

/// Returns a definition that is only good for printing help: its commands are hidden, also from completion.
pub(super) fn grouped(program: Command) -> Command {
    let style = *program.get_styles().get_header();
    let mut text = program
        .get_before_help()
        .map_or_default(|examples| examples.ansi().to_string());
    for (heading, names) in GROUPS {
        let members = names.iter().filter_map(|name| {
            let about = program.find_subcommand(name)?.get_about()?;
            Some(Command::new(name).about(about.clone()))
        });
        let mut group = Command::new("")
            .subcommands(members)
            .disable_help_subcommand(true)
            .max_term_width(super::MAX_HELP_WIDTH)
            .help_template("{subcommands}");
        let list = group.render_help().ansi().to_string();
        text.extend([format!("\n\n{style}{heading}:{style:#}\n{}", list.trim_end())]);
    }
    program
        .before_help(text)
        .override_usage("storctl [OPTIONS] <COMMAND>")
        .mut_subcommands(|command| command.hide(true))
}

#[cfg(test)]
mod tests {
    use super::super::command;
    use super::*;

    #[test]
    fn every_command_is_listed_once() {
        let help = grouped(command()).render_help().to_string();
        for name in command().get_subcommands().map(Command::get_name) {
            let rows = help
                .lines()
                .filter(|line| line.starts_with(&format!("  {name} ")));
            assert_eq!(rows.count(), 1, "{name} in {help}");
        }
    }
}
