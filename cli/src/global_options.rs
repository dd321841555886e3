//! The options that every command accepts.

use std::time::Duration;

use clap::Args;

use crate::output::Format;
use crate::parse;

/// Flags of every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// URL of a controller, https://HOST:PORT; give several and the next is tried when one is gone [default: the
    /// controller on this machine]
    #[arg(
        long,
        global = true,
        env = "STOR_URL",
        value_delimiter = ',',
        hide_env_values = true
    )]
    pub(crate) url: Vec<String>,
    /// File with a token (`storctl token create`)
    #[arg(
        long,
        global = true,
        env = "STOR_TOKEN_FILE",
        value_name = "FILE",
        hide_env_values = true
    )]
    pub(crate) token_file: Option<String>,
    /// File with certificates to know controllers by; a token knows those of its cluster itself
    #[arg(
        long,
        global = true,
        env = "STOR_CA_FILE",
        value_name = "FILE",
        hide_env_values = true
    )]
    pub(crate) ca_file: Option<String>,
    /// How the answer is printed; json and yaml print the REST object
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value = "table",
        value_name = "FORMAT"
    )]
    pub(crate) output: Format,
    /// No colour, even on a terminal (so does NO_COLOR)
    #[arg(long, global = true)]
    pub(crate) no_color: bool,
    /// Longest time the command may take, such as 30s, 5m
    #[arg(long, global = true, value_parser = parse::duration, default_value = "2m", value_name = "TIME")]
    pub(crate) timeout: Duration,
    /// Say what would happen, change nothing
    #[arg(long, global = true)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long, global = true)]
    pub(crate) yes: bool,
    /// Return as soon as the wish is recorded, do not wait until it is done
    #[arg(long, global = true)]
    pub(crate) no_wait: bool,
    /// Print help
    #[arg(short, long, global = true, action = clap::ArgAction::Help)]
    help: Option<bool>,
}
