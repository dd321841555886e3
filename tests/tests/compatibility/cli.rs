//! Commands, flags, environment variables and configuration keys of the programs, the Helm values, and the
//! fields of the files for `storctl apply`.

use std::fs;
use std::process::{Command, Output};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use stor_tests::cluster::built;

use super::fixture::{self, Names};
use super::rest::add_schema;

const DAEMONS: [&str; 3] = ["stor-controller", "stor-satellite", "stor-csi"];
/// clap indents a flag by at most this much, and its description by more.
const FLAG_INDENT: usize = 6;

fn help(program: &str, args: &[&str]) -> anyhow::Result<Output> {
    let mut command = Command::new(built(program)?);
    command.args(args).arg("--help").env_clear();
    command.output().with_context(|| format!("running {program}"))
}

#[test]
fn no_command_flag_or_variable_is_removed() -> anyhow::Result<()> {
    let mut names = Names::new();
    for program in DAEMONS.into_iter().chain(["storctl"]) {
        add_command(&mut names, program, &[])?;
    }
    fixture::check_names("cli.txt", &names)
}

/// Adds what `--help` shows of a command and, recursively, of its subcommands.
fn add_command(names: &mut Names, program: &str, path: &[&str]) -> anyhow::Result<()> {
    let command = [&[program], path].concat().join(" ");
    let output = help(program, path)?;
    ensure!(output.status.success(), "{command} --help failed: {output:?}");
    let text = String::from_utf8(output.stdout)?;
    for option in options(&text) {
        add_option(names, &command, &option);
    }
    for subcommand in subcommands(&text) {
        add_command(names, program, &[path, &[subcommand]].concat())?;
    }
    names.insert(command);
    Ok(())
}

fn indent(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

fn subcommands(help: &str) -> impl Iterator<Item = &str> {
    help.lines()
        .skip_while(|line| !matches!(*line, "Commands:" | "Getting started:"))
        .skip(1)
        .take_while(|line| !matches!(*line, "Arguments:" | "Options:" | "Global options:"))
        .filter(|line| indent(line) == 2)
        .filter_map(|line| line.split_whitespace().next())
        .filter(|name| *name != "help")
}

/// The words of each option in a help text, from its flags to the end of its description.
fn options(help: &str) -> Vec<Vec<&str>> {
    let mut entries: Vec<Vec<&str>> = Vec::new();
    // A long example is wrapped, and its next line may start with a flag.
    let paragraphs = help.split("\n\n").filter(|text| !text.starts_with("Examples:"));
    for line in paragraphs
        .flat_map(str::lines)
        .filter(|line| !line.trim().is_empty())
    {
        match entries.last_mut() {
            Some(entry) if indent(line) > FLAG_INDENT => entry.extend(line.split_whitespace()),
            _ => entries.push(line.split_whitespace().collect()),
        }
    }
    entries.retain(|words| words.first().is_some_and(|word| word.starts_with('-')));
    entries
}

/// Adds the flags of an option, its environment variable and its possible values.
fn add_option(names: &mut Names, command: &str, words: &[&str]) {
    let mut option = String::new();
    // The long flag follows the short one, so `option` ends up with the long one.
    for flag in words.iter().take(2).take_while(|word| word.starts_with('-')) {
        option = format!("{command} {}", flag.trim_end_matches([',', '.']));
        names.insert(option.clone());
    }
    let text = words.join(" ");
    if let Some(variable) = bracketed(&text, "[env: ") {
        names.insert(format!("{option} env {}", variable.trim_end_matches('=')));
    }
    // clap lists values inline, or one to a line if they have descriptions.
    let inline = bracketed(&text, "[possible values: ")
        .into_iter()
        .flat_map(|list| list.split(", "));
    let described = text
        .split("Possible values:")
        .skip(1)
        .flat_map(|list| list.split(" - ").skip(1));
    for value in inline
        .chain(described)
        .filter_map(|entry| entry.split([':', ' ']).next())
    {
        names.insert(format!("{option} value {value}"));
    }
}

fn bracketed<'a>(text: &'a str, opening: &str) -> Option<&'a str> {
    Some(text.split_once(opening)?.1.split_once(']')?.0)
}

/// A daemon rejects an unknown key before it prints its help, so `--help` shows whether it accepts a key.
#[test]
fn no_configuration_key_is_removed() -> anyhow::Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    let flag = format!("--config={}", file.path().display());
    let accepts = |program: &str, key: &str| {
        fs::write(file.path(), format!("{key} = true\n"))?;
        anyhow::Ok(help(program, &[&flag])?.status.success())
    };
    let mut names = Names::new();
    for program in DAEMONS {
        ensure!(!accepts(program, "no_such_key")?, "{program} accepts any key");
        let mut lines = Names::new();
        add_command(&mut lines, program, &[])?;
        let flags = lines
            .iter()
            .filter_map(|line| line.split_once(" --")?.1.split(' ').next());
        for key in flags.map(|flag| flag.replace('-', "_")).collect::<Names>() {
            if accepts(program, &key)? {
                names.insert(format!("{program} {key}"));
            }
        }
    }
    fixture::check_names("config-keys.txt", &names)
}

/// A test of `storctl` keeps the schema equal to what it accepts.
#[test]
fn no_field_of_the_files_for_apply_is_removed() -> anyhow::Result<()> {
    let text = fs::read_to_string(fixture::repository("docs/reference/cluster.schema.json"))?;
    let mut names = Names::new();
    add_schema(&mut names, "", &serde_json::from_str(&text)?);
    fixture::check_names("apply.txt", &names)
}

#[test]
fn no_helm_value_is_removed() -> anyhow::Result<()> {
    let text = fs::read_to_string(fixture::repository("deploy/kubernetes/chart/values.yaml"))?;
    let mut names = Names::new();
    add_keys(&mut names, "", &serde_yaml_ng::from_str(&text)?);
    fixture::check_names("helm-values.txt", &names)
}

fn add_keys(names: &mut Names, at: &str, value: &Value) {
    for (key, value) in value.as_object().into_iter().flatten() {
        let at = format!("{at}.{key}");
        add_keys(names, &at, value);
        names.insert(at);
    }
    for item in value.as_array().into_iter().flatten() {
        add_keys(names, &format!("{at}[]"), item);
    }
}
