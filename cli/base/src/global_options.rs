//! The options that every command accepts. Each description fits on one line, because every help text has them.

use std::time::Duration;

use clap::Args;

use crate::output::Format;
use crate::parse;

/// The options that select a cluster and the credentials for it.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Global options")]
pub struct ConnectionArgs {
    /// Saved cluster to use instead of the current one
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// Controllers, as HOST:PORT or URL, comma-separated
    #[arg(
        long,
        global = true,
        env = "STOR_URL",
        value_delimiter = ',',
        hide_env_values = true
    )]
    pub url: Vec<String>,
    /// File with an API token; - is standard input
    #[arg(
        long,
        global = true,
        env = "STOR_TOKEN_FILE",
        value_name = "FILE",
        hide_env_values = true
    )]
    pub token_file: Option<String>,
    /// CA bundle, if the token does not pin the CA
    #[arg(
        long,
        global = true,
        env = "STOR_CA_FILE",
        value_name = "FILE",
        hide_env_values = true
    )]
    pub ca_file: Option<String>,
}

/// Options that apply to every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    #[command(flatten)]
    pub connection: ConnectionArgs,
    /// Output format
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value = "table",
        value_name = "FORMAT"
    )]
    pub output: Format,
    /// Disable colours, as NO_COLOR does
    #[arg(long, global = true)]
    pub no_color: bool,
    /// Time limit for the command; backup jobs and mirrors are awaited for longer
    #[arg(long, global = true, value_parser = parse::duration, default_value = "2m", value_name = "TIME")]
    pub timeout: Duration,
    /// Show what would be done, and change nothing
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long, global = true)]
    pub yes: bool,
    /// Return once the request is accepted
    #[arg(long, global = true)]
    pub no_wait: bool,
    /// Print help
    #[arg(short, long, global = true, action = clap::ArgAction::HelpShort)]
    help: Option<bool>,
}
