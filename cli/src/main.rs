//! `storctl`, the command-line client of Stor.
//!
//! A thin client: each command makes REST calls through `stor_api::client` and prints a table, or the REST
//! object as JSON or YAML. The command syntax, the exit statuses and the JSON output are stable, because
//! scripts depend on them.

use std::process::ExitCode;

use clap::CommandFactory as _;

mod args;
mod commands;
mod context;
mod duration;
mod error;
mod global_options;
mod output;
mod parse;
mod quickstart;
mod wait;

use args::{Cli, Noun};
use context::Context;
use error::Failure;

fn main() -> ExitCode {
    clap_complete::CompleteEnv::with_factory(Cli::command).complete();
    let cli = match args::parse() {
        Ok(cli) => cli,
        Err(result) => return result,
    };
    let format = cli.global.output;
    if cli.global.no_color {
        anstream::ColorChoice::Never.write_global();
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            return Failure::failed(format!("cannot start the async runtime: {error}")).report(format);
        }
    };
    let result = runtime.block_on(run(cli));
    // A thread may be blocked in a system call on an unresponsive device. Exit without waiting for it.
    runtime.shutdown_background();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(format),
    }
}

async fn run(cli: Cli) -> Result<(), Failure> {
    let global = cli.global;
    match cli.noun {
        Noun::Completion { shell } => commands::completion::print(shell),
        Noun::Quickstart(args) => Box::pin(quickstart::run(&args, &global)).await,
        Noun::Status => commands::status::run(&Context::new(&global)?).await,
        Noun::Node { verb } => Box::pin(commands::node::run(&Context::new(&global)?, verb)).await,
        Noun::Disk { verb } => commands::disk::run(&Context::new(&global)?, verb).await,
        Noun::Pool { verb } => Box::pin(commands::pool::run(&Context::new(&global)?, verb)).await,
        Noun::Class { verb } => Box::pin(commands::class::run(&Context::new(&global)?, verb)).await,
        Noun::Snapshot { verb } => Box::pin(commands::snapshot::run(&Context::new(&global)?, verb)).await,
        Noun::Volume { verb } => Box::pin(commands::volume::run(&Context::new(&global)?, verb)).await,
        Noun::Replica { verb } => Box::pin(commands::replica::run(&Context::new(&global)?, verb)).await,
        Noun::Rebalance(args) => Box::pin(commands::rebalance::run(&Context::new(&global)?, args)).await,
        Noun::Controller { verb } => Box::pin(commands::controller::run(&Context::new(&global)?, verb)).await,
        Noun::Tenant { verb } => commands::tenant::run(&Context::new(&global)?, verb).await,
        Noun::Token { verb } => commands::token::run(&Context::new(&global)?, verb).await,
        Noun::Audit { verb } => commands::token::audit(&Context::new(&global)?, verb).await,
        Noun::Event { verb } => Box::pin(commands::event::run(&Context::new(&global)?, verb)).await,
    }
}
