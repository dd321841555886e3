//! `storctl`, the command-line client of Stor.
//!
//! A thin client: each command makes REST calls through `stor_api::client` and prints a table, or the REST
//! object as JSON or YAML. The command syntax, the exit statuses and the JSON output are stable, because
//! scripts depend on them.

use std::process::ExitCode;

use clap::FromArgMatches as _;
use storctl_base::{
    change, connection, context, duration, error, existing, global_options, key_file, output, parse,
    snapshot_name, wait, watch,
};
use storctl_setup::{quickstart, setup};

#[macro_use(table)]
extern crate storctl_base;

mod args;
mod ceiling;
mod commands;

use args::{Cli, ClusterNoun, Invocation, Noun};
use commands::status::check;
use context::Context;
use error::{Exit, Failure};
use output::Output;

fn main() -> ExitCode {
    clap_complete::CompleteEnv::with_factory(args::command).complete();
    let invocation = match args::parse() {
        Ok(invocation) => invocation,
        Err(result) => return result,
    };
    let format = invocation.cli.global.output;
    output::stderr::hold_notes(format);
    if invocation.cli.global.no_color {
        anstream::ColorChoice::Never.write_global();
    }
    let is_check = matches!(&invocation.cli.noun, Noun::Cluster(noun) if matches!(**noun, ClusterNoun::Status { check: true }));
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            let failure = Failure::failed(format!("cannot start the async runtime: {error}"));
            return if is_check {
                check::unknown(&failure)
            } else {
                failure.report(format)
            };
        }
    };
    let result = if is_check {
        Ok(runtime.block_on(check::run(&invocation.cli.global)))
    } else {
        runtime.block_on(run(invocation)).map(|()| ExitCode::SUCCESS)
    };
    // A thread may be blocked in a system call on an unresponsive device. Exit without waiting for it.
    runtime.shutdown_background();
    if result.is_ok() {
        output::stderr::flush(format, Some(0));
    }
    result.unwrap_or_else(|failure| failure.report(format))
}

async fn run(invocation: Invocation) -> Result<(), Failure> {
    let Cli { global, noun } = invocation.cli;
    let mut out = Output::new(global.output).with_selection(invocation.selection);
    out.may_be_missing = invocation.may_be_missing;
    let noun = match noun {
        Noun::Completion { shell } => return commands::completion::print(shell),
        Noun::Quickstart(args) => return Box::pin(quickstart::run(&args, &global)).await,
        Noun::Init(args) => return Box::pin(setup::init(&global, out, &args)).await,
        Noun::Join(args) => return Box::pin(setup::join(&global, out, &args)).await,
        Noun::Login(args) => return commands::login::login(&global, &out, args).await,
        Noun::Logout => return commands::login::logout(&global, &out).await,
        Noun::Context { verb } => return out.conclude(commands::login::run(&global, &out, verb)),
        Noun::SupportBundle(args) => {
            return Box::pin(commands::support_bundle::run(&global, &out, args)).await;
        }
        Noun::Version => return commands::about::version(&global, &out).await,
        Noun::Man { directory } => {
            return commands::about::man(&global, &out, args::for_man_pages(), &directory);
        }
        Noun::Cluster(noun) => match *noun {
            ClusterNoun::Backup { verb } if verb.needs_no_cluster() => {
                return Box::pin(commands::backup::run_without_cluster(&global, &out, verb)).await;
            }
            ClusterNoun::Node {
                verb: commands::node::NodeVerb::Check(args),
            } if args.local => return commands::node::check::run_local(&global, &out).await,
            noun => noun,
        },
    };
    let context = Context::new(&global, out).map_err(|mut failure| {
        // For `diff`, the exit status 1 means that there are differences.
        if matches!(noun, ClusterNoun::Diff(_)) && failure.exit == Exit::Failed {
            failure.exit = Exit::Usage;
        }
        failure
    })?;
    let Some(matches) = invocation.watched else {
        return context.out.conclude(run_on_cluster(&context, noun).await);
    };
    watch::run(&context, async |context| {
        let noun =
            ClusterNoun::from_arg_matches(&matches).map_err(|error| Failure::failed(error.to_string()))?;
        run_on_cluster(context, noun).await
    })
    .await
}

async fn run_on_cluster(context: &Context, noun: ClusterNoun) -> Result<(), Failure> {
    match noun {
        ClusterNoun::Console => commands::login::console_link(context).await,
        ClusterNoun::Status { .. } => commands::status::run(context).await,
        ClusterNoun::Wait(args) => Box::pin(commands::wait::run(context, args)).await,
        ClusterNoun::Dump => Box::pin(commands::declarative::dump(context)).await,
        ClusterNoun::Diff(files) => Box::pin(commands::declarative::diff(context, &files)).await,
        ClusterNoun::Apply(args) => Box::pin(commands::declarative::apply(context, &args)).await,
        ClusterNoun::Webhook { verb } => Box::pin(commands::webhook::run(context, verb)).await,
        ClusterNoun::Top(args) => Box::pin(commands::top::run(context, &args)).await,
        ClusterNoun::Node { verb } => Box::pin(commands::node::run(context, verb)).await,
        ClusterNoun::Disk { verb } => commands::disk::run(context, verb).await,
        ClusterNoun::Pool { verb } => Box::pin(commands::pool::run(context, verb)).await,
        ClusterNoun::Class { verb } => Box::pin(commands::class::run(context, verb)).await,
        ClusterNoun::Snapshot { verb } => Box::pin(commands::snapshot::run(context, verb)).await,
        ClusterNoun::Schedule { verb } => Box::pin(commands::schedule::run(context, verb)).await,
        ClusterNoun::Target { verb } => Box::pin(commands::target::run(context, verb)).await,
        ClusterNoun::Remote { verb } => Box::pin(commands::remote::run(context, verb)).await,
        ClusterNoun::Backup { verb } => Box::pin(commands::backup::run(context, verb)).await,
        ClusterNoun::Mirror { verb } => Box::pin(commands::mirror::run(context, verb)).await,
        ClusterNoun::Volume { verb } => Box::pin(commands::volume::run(context, verb)).await,
        ClusterNoun::Replica { verb } => Box::pin(commands::replica::run(context, verb)).await,
        ClusterNoun::Engine { verb } => Box::pin(commands::engine::run(context, verb)).await,
        ClusterNoun::Cluster { verb } => Box::pin(commands::cluster::run(context, verb)).await,
        ClusterNoun::Rebalance(args) => Box::pin(commands::rebalance::run(context, args)).await,
        ClusterNoun::Controller { verb } => Box::pin(commands::controller::run(context, verb)).await,
        ClusterNoun::Tenant { verb } => Box::pin(commands::tenant::run(context, verb)).await,
        ClusterNoun::Token { verb } => commands::token::run(context, verb).await,
        ClusterNoun::Oidc { verb } => commands::login::oidc::run(context, verb).await,
        ClusterNoun::Session { verb } => commands::login::session::run(context, verb).await,
        ClusterNoun::Audit { verb } => commands::token::audit(context, verb).await,
        ClusterNoun::Event { verb } => Box::pin(commands::event::run(context, verb)).await,
    }
}
