//! `storctl login`, `logout`, `context` and `console`: saved connections, and logins to the web console.

mod browser;
pub(crate) mod oidc;
pub(crate) mod session;

use clap::{Args, Subcommand};
use serde::Serialize;
use stor_api::name::{self, Kind};

use crate::connection::saved::Contexts;
use crate::connection::{Connection, read_token};
use crate::context::{CALL_TIMEOUT, Context};
use crate::error::{Exit, Failure};
use crate::global_options::Global;
use crate::output::table::Table;
use crate::output::{Done, Output};
use crate::parse;

/// Arguments of `storctl login`.
#[derive(Debug, Args)]
pub(crate) struct LoginArgs {
    /// Addresses of the controllers, separated by commas [default: --url]
    #[arg(value_name = "URL", value_delimiter = ',')]
    controllers: Vec<String>,
    /// Name of the context; an existing one is replaced [default: the host of the first address]
    #[arg(long, value_parser = context_name)]
    name: Option<String>,
    /// Log in with your account at the cluster's OpenID provider, in a browser
    #[arg(long)]
    oidc: bool,
    /// Port on 127.0.0.1 to which the browser returns; 0 takes a free one
    #[arg(long, value_name = "PORT", default_value_t = 8250, requires = "oidc")]
    callback_port: u16,
    /// Host in the redirect URI; some providers accept only localhost
    #[arg(long, value_name = "HOST", value_parser = ["127.0.0.1", "localhost"], default_value = "127.0.0.1", requires = "oidc")]
    callback_host: String,
}

/// Subcommands of `storctl context`.
#[derive(Debug, Subcommand)]
pub(crate) enum ContextVerb {
    /// List the saved contexts
    List,
    /// Make a context the current one
    Use {
        /// Context name
        #[arg(value_parser = parse::existing)]
        name: String,
    },
    /// Delete a context and its saved token; the token itself is not revoked
    Delete {
        /// Context name
        #[arg(value_parser = parse::existing)]
        name: String,
    },
}

/// The name becomes a file name, so it follows the rules for object names.
fn context_name(text: &str) -> Result<String, String> {
    name::check(Kind::Token, text).map_err(|_| format!("a name has {}", name::NAME_FORM))?;
    Ok(text.to_owned())
}

fn default_name(url: &str) -> String {
    let host = stor_input::address::host_and_port(stor_pki::host_and_port(url));
    let name = host
        .ok()
        .and_then(|(host, _)| context_name(&host.to_ascii_lowercase()).ok());
    name.unwrap_or_else(|| "default".to_owned())
}

/// Verifies the credentials and saves them as the current context.
pub(crate) async fn login(global: &Global, out: &Output, args: LoginArgs) -> Result<(), Failure> {
    let mut connection = Connection::from_args(&global.connection)?;
    if !args.controllers.is_empty() {
        connection.cluster.url = args.controllers;
    }
    let Some(url) = connection.cluster.url.first() else {
        return Err(Failure::new(Exit::Usage, "no controller address given")
            .help("run `storctl login HOST:3370 --token-file FILE`"));
    };
    let name = args.name.unwrap_or_else(|| default_name(url));
    let needs_token = !url.starts_with("unix:");
    if args.oidc {
        if global.dry_run {
            return out.step(format!("log in with a browser, and save context {name}"));
        }
        (connection.token, connection.cluster.token_file) = (None, None);
        let client = connection.client(global.timeout.min(CALL_TIMEOUT))?;
        connection.token = Some(
            Box::pin(browser::log_in(
                &client,
                out.format,
                &args.callback_host,
                args.callback_port,
            ))
            .await?,
        );
    }
    connection.load_token_file()?;
    if connection.token.is_none() && needs_token {
        connection.token = Some(read_token().map_err(|failure| {
            failure
                .help("pass --token-file FILE; an administrator creates a token with `storctl token create`")
        })?);
    }
    // Every role may list classes.
    connection
        .client(global.timeout.min(CALL_TIMEOUT))?
        .classes()
        .await?;
    let mut cluster = connection.cluster;
    cluster.ca_file = cluster.ca_file.map(std::path::absolute).transpose()?;
    if global.dry_run {
        return out.step(format!("save context {name}"));
    }
    cluster.is_session = args.oidc;
    let token = connection.token.map(|token| token.reveal());
    Contexts::load()?.insert(&name, cluster, token.as_deref())?;
    out.done(
        &Done::new("context", &name, "saved"),
        &format!("logged in; the current context is {name}"),
    )?;
    warn_if_overridden(out);
    Ok(())
}

fn warn_if_overridden(out: &Output) {
    if std::env::var("STOR_URL").is_ok_and(|url| !url.trim().is_empty()) {
        out.remark("STOR_URL is set and overrides the current context; unset it, or use --context");
    }
}

/// Deletes the context that `--context` names, or the current one, and ends its session.
pub(crate) async fn logout(global: &Global, out: &Output) -> Result<(), Failure> {
    let name = global.connection.context.clone().or(Contexts::load()?.current);
    let name =
        name.ok_or_else(|| Failure::new(Exit::NotFound, "not logged in: there is no current context"))?;
    let cluster = Contexts::load()?.get(&name)?.clone();
    if cluster.is_session && !global.dry_run {
        let ending = async {
            Ok::<_, Failure>(
                Connection { cluster, token: None }
                    .client(global.timeout.min(CALL_TIMEOUT))?
                    .send(stor_api::calls::log_out())
                    .await?,
            )
        };
        // The secret is kept while it may still be valid, because only it can end the session.
        if let Err(failure) = ending.await
            && failure
                .problem
                .as_ref()
                .is_none_or(|problem| problem.status != 401)
        {
            return Err(failure.help(format!(
                "the session was not revoked; try again, or only forget it with `storctl context delete {name}`"
            )));
        }
    }
    run(global, out, ContextVerb::Delete { name })
}

/// Prints a single-use login link for the web console.
pub(crate) async fn console_link(context: &Context) -> Result<(), Failure> {
    if context.client.urls().iter().any(|url| url.starts_with("unix:")) {
        return Err(Failure::new(
            Exit::Usage,
            "the web console needs an API token, and the local socket has none",
        )
        .help("run `storctl token create NAME --role admin`, and paste the token at https://HOST:3370/ui"));
    }
    context.preview_steps(vec!["create a login link".to_owned()])?;
    let url = context.client.console_link().await?;
    context
        .out
        .object(&serde_json::json!({"url": url}), |_| format!("{url}\n"))?;
    context.out.remark("the link works once, within an hour");
    Ok(())
}

/// One row of `context list`.
#[derive(Serialize)]
struct Listed<'a> {
    name: &'a str,
    current: bool,
    url: &'a [String],
}

/// Runs a `storctl context` subcommand.
pub(crate) fn run(global: &Global, out: &Output, verb: ContextVerb) -> Result<(), Failure> {
    let mut saved = Contexts::load()?;
    match verb {
        ContextVerb::List => {
            let rows = saved.contexts.iter().map(|(name, cluster)| Listed {
                name,
                current: saved.current.as_ref() == Some(name),
                url: &cluster.url,
            });
            out.list(
                rows.collect(),
                "no contexts found; add one with `storctl login URL`",
                table,
            )
        }
        ContextVerb::Use { name } => {
            saved.get(&name)?;
            if global.dry_run {
                return out.step(format!("make {name} the current context"));
            }
            saved.current = Some(name.clone());
            saved.store()?;
            warn_if_overridden(out);
            out.done(
                &Done::new("context", &name, "current"),
                &format!("the current context is {name}"),
            )
        }
        ContextVerb::Delete { name } => {
            saved.get(&name)?;
            if global.dry_run {
                return out.step(format!("delete context {name}"));
            }
            saved.remove(&name)?;
            out.report("context", &name, "deleted")
        }
    }
}

fn table(contexts: &[Listed<'_>]) -> Table {
    table! { context in contexts;
        let current = if context.current { "*" } else { "" };
        "NAME" left => context.name,
        "CURRENT" left => current,
        "URL" left => context.url.join(","),
    }
}
