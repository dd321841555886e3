//! The options that every command accepts.

use std::time::Duration;

use clap::Args;

use crate::output::Format;
use crate::parse;

/// Options that apply to every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// Controller URL, https://HOST:PORT; if several are given, the next one is tried when one is unreachable
    /// [default: the controller on this machine]
    #[arg(
        long,
        global = true,
        env = "STOR_URL",
        value_delimiter = ',',
        hide_env_values = true
    )]
    pub(crate) url: Vec<String>,
    /// File that contains an API token (see `storctl token create`)
    #[arg(
        long,
        global = true,
        env = "STOR_TOKEN_FILE",
        value_name = "FILE",
        hide_env_values = true
    )]
    pub(crate) token_file: Option<String>,
    /// CA bundle for verifying the controllers; not needed with a token, which pins the CA of its cluster
    #[arg(
        long,
        global = true,
        env = "STOR_CA_FILE",
        value_name = "FILE",
        hide_env_values = true
    )]
    pub(crate) ca_file: Option<String>,
    /// Output format; json and yaml print the REST API object
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value = "table",
        value_name = "FORMAT"
    )]
    pub(crate) output: Format,
    /// Disable colour output (same as setting NO_COLOR)
    #[arg(long, global = true)]
    pub(crate) no_color: bool,
    /// Timeout for the whole command, such as 30s or 5m
    #[arg(long, global = true, value_parser = parse::duration, default_value = "2m", value_name = "TIME")]
    pub(crate) timeout: Duration,
    /// Show what would be done, without changing anything
    #[arg(long, global = true)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long, global = true)]
    pub(crate) yes: bool,
    /// Return once the request is accepted, without waiting for it to complete
    #[arg(long, global = true)]
    pub(crate) no_wait: bool,
    /// Print help
    #[arg(short, long, global = true, action = clap::ArgAction::Help)]
    help: Option<bool>,
}
