//! The `storctl webhook` commands.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::json;
use stor_api::calls;
use stor_api::objects::{Secret, Webhook, WebhookSpec};
use stor_input::text::printable;
use uuid::Uuid;

use crate::commands::remote::access::{read_certificates, read_secret_file};
use crate::context::Context;
use crate::duration::short_time;
use crate::error::Failure;
use crate::output::table::{Cell, Table, Tone};
use crate::parse;

/// Subcommands of `storctl webhook`.
#[derive(Debug, Subcommand)]
pub(crate) enum WebhookVerb {
    /// Send a signed message to a URL whenever a health check appears or clears
    Create(CreateArgs),
    /// List webhooks with their latest delivery
    List,
    /// Send a test message, and fail unless the receiver accepts it
    Test {
        /// Webhook name
        #[arg(value_parser = parse::existing)]
        name: String,
    },
    /// Delete a webhook
    Delete {
        /// Webhook names
        #[arg(required = true, value_name = "NAME", value_parser = parse::existing)]
        names: Vec<String>,
    },
}

/// Arguments of `webhook create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Webhook name
    name: String,
    /// URL of the receiver
    #[arg(value_name = "URL", required_unless_present = "receiver_file")]
    receiver: Option<String>,
    /// File with the URL, for one that contains a secret
    #[arg(long, value_name = "FILE", conflicts_with = "receiver")]
    receiver_file: Option<PathBuf>,
    /// File with the signing secret [default: generate one and print it once]
    #[arg(long, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Form of the messages; most chat tools need text
    #[arg(long, value_parser = ["standard", "text", "teams"], default_value = "standard")]
    format: String,
    /// Lowest severity of a check that is reported
    #[arg(long, value_name = "SEVERITY", value_parser = ["info", "warning", "error"], default_value = "warning")]
    min_severity: String,
    /// PEM certificates to verify the receiver against [default: the system's]
    #[arg(long, value_name = "FILE")]
    receiver_ca_file: Option<PathBuf>,
}

/// A new webhook, with its secret if that was generated.
#[derive(Serialize)]
struct Created {
    #[serde(flatten)]
    webhook: Webhook,
    #[serde(skip_serializing_if = "Option::is_none")]
    secret: Option<String>,
}

/// Runs a `storctl webhook` subcommand.
pub(crate) async fn run(context: &Context, verb: WebhookVerb) -> Result<(), Failure> {
    match verb {
        WebhookVerb::Create(args) => create(context, args).await,
        WebhookVerb::List => context.out.list(
            context.client.webhooks().await?,
            "no webhooks found; create one with `storctl webhook create NAME URL`",
            table,
        ),
        WebhookVerb::Test { name } => test(context, &name).await,
        WebhookVerb::Delete { names } => context.for_each(&names, delete).await,
    }
}

fn read(flag: &str, path: Option<&Path>) -> Result<Option<String>, Failure> {
    let text = path.map(|path| read_secret_file(flag, path)).transpose()?;
    Ok(text.map(|text| text.trim().to_owned()))
}

async fn create(context: &Context, args: CreateArgs) -> Result<(), Failure> {
    // 64 hexadecimal digits are also the Base64 form of 48 bytes. They hold 244 random bits.
    let generate = || format!("whsec_{}{}", Uuid::new_v4().simple(), Uuid::new_v4().simple());
    let url = read("--receiver-file", args.receiver_file.as_deref())?.or(args.receiver);
    let spec = WebhookSpec {
        name: args.name,
        url: Secret(url.unwrap_or_default()),
        secret: Secret(read("--secret-file", args.secret_file.as_deref())?.unwrap_or_else(generate)),
        min_severity: serde_json::from_value(args.min_severity.into()).ok(),
        format: serde_json::from_value(args.format.into()).unwrap_or_default(),
        ca_certificates: args
            .receiver_ca_file
            .as_deref()
            .map(read_certificates)
            .transpose()?,
    };
    let webhook = context.send(calls::create_webhook(&spec)).await?;
    let (name, secret) = (spec.name, args.secret_file.is_none().then_some(spec.secret.0));
    context
        .out
        .object(&Created { webhook, secret }, |created| match &created.secret {
            Some(secret) => {
                context.out.remark(&format!(
                    "webhook {name} created; its signing secret is shown only once"
                ));
                format!("{secret}\n")
            }
            None => format!("webhook {name} created\n"),
        })
}

async fn test(context: &Context, name: &str) -> Result<(), Failure> {
    context.preview_steps(vec![format!("send a test message to webhook {name}")])?;
    let delivery = context.send(calls::test_webhook(name)).await?;
    if !delivery.delivered {
        return Err(Failure::failed(format!("the test message of webhook {name} was not delivered"))
            .detail(delivery.result)
            .help("check that the controllers can reach the receiver, and that it responds with a 2xx status; \
                most chat tools need a webhook with `--format text`"));
    }
    context.out.object(&delivery, |one| {
        format!("test message delivered: {}\n", printable(&one.result))
    })
}

async fn delete(context: &Context, name: &str) -> Result<(), Failure> {
    let request = context.prepare(calls::delete_webhook(name)).await?;
    let command = format!("storctl webhook delete {name}");
    request
        .confirm_plan("Its receiver will get no more messages.", &command)
        .await?;
    request.send().await?;
    context.out.report("webhook", name, "deleted")
}

fn table(webhooks: &[Webhook]) -> Table {
    table! { webhook in webhooks;
        let (time, result) = match &webhook.last_delivery {
            Some(last) => {
                let tone = if last.delivered { Tone::Good } else { Tone::Bad };
                (short_time(&last.time), Cell::new(last.result.as_str(), tone))
            }
            None => ("-".to_owned(), "-".into()),
        };
        "NAME" left => webhook.name.as_str(),
        "RECEIVER" left => webhook.origin.as_str(),
        "FORMAT" left => json!(webhook.format).as_str().unwrap_or_default(),
        "MIN SEVERITY" left => json!(webhook.min_severity).as_str().unwrap_or_default(),
        "LAST DELIVERY" left => time,
        "RESULT" left => result,
    }
}
