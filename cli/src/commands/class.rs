//! The `storctl class` commands.

use clap::Subcommand;
use stor_api::calls;
use stor_api::objects::{Class, DEFAULT_REQUEST_TIMEOUT_MS, DEFAULT_SECTOR_SIZE, DEFAULT_SILENCE_TIMEOUT_MS};
use stor_client::settings::{Kind, Values};

use super::settings::{ChangedSettings, NewSettings, Object};
use crate::ceiling::limits;
use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::existing::IfExists;
use crate::output::table::{Fields, Table};
use crate::parse;

impl Object for Class {
    const KIND: Kind = Kind::Class;
}

/// Subcommands of `storctl class`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClassVerb {
    /// Create a class (a template for volumes)
    Create {
        /// Class name
        #[arg(value_parser = parse::class_name)]
        name: String,
        #[command(flatten)]
        settings: NewSettings<Class>,
        #[command(flatten)]
        if_exists: IfExists,
    },
    /// List classes
    List,
    /// Show the details of a class
    Describe {
        /// Class name
        #[arg(add = completion::classes(), value_parser = parse::existing)]
        name: String,
    },
    /// Change the given settings of a class; existing volumes keep their placement
    Set {
        /// Class name
        #[arg(add = completion::classes(), value_parser = parse::existing)]
        name: String,
        #[command(flatten)]
        settings: ChangedSettings<Class>,
    },
    /// Delete a class; its volumes keep their placement
    Delete {
        /// Class names
        #[arg(required = true, value_name = "NAME", add = completion::classes(), value_parser = parse::existing)]
        names: Vec<String>,
    },
}

/// Runs a `storctl class` subcommand.
pub(crate) async fn run(context: &Context, verb: ClassVerb) -> Result<(), Failure> {
    match verb {
        ClassVerb::Create {
            name,
            settings,
            if_exists,
        } => {
            let lookup = context.client.class(&name).await;
            let existing = if_exists.check_lookup(&format!("class {name}"), lookup, |_| None)?;
            let class: Class = settings.send(context, &name, None).await?;
            context.out.created(existing, &class, |class| {
                format!("class {} created\n", class.spec.name)
            })
        }
        ClassVerb::List => context.out.list(
            context.client.classes().await?,
            "no classes found; create one with `storctl class create NAME`",
            table,
        ),
        ClassVerb::Set { name, settings } => {
            let before = ChangedSettings::<Class>::current(context, &name).await?;
            let class: Class = settings.send(context, &name, Some(&before)).await?;
            let is_same = Values::of(Kind::Class, &serde_json::json!(class)) == before;
            let result = if is_same { "unchanged" } else { "updated" };
            context.out.object(&class, |_| format!("class {name} {result}\n"))
        }
        ClassVerb::Describe { name } => context.out.object(&context.client.class(&name).await?, describe),
        ClassVerb::Delete { names } => context.for_each(&names, delete).await,
    }
}

async fn delete(context: &Context, name: &str) -> Result<(), Failure> {
    let request = context.prepare(calls::delete_class(name)).await?;
    if context.asks() {
        let volumes = context.client.class(name).await?.volumes;
        let question =
            format!("Class {name} will be deleted. Its {volumes} volumes will keep their placement.");
        context.confirm(&question, &format!("storctl class delete {name}"))?;
    }
    request.send().await?;
    context.out.report("class", name, "deleted")
}

fn replicas(class: &Class) -> String {
    if class.spec.replicas == 0 {
        "2".to_owned()
    } else {
        class.spec.replicas.to_string()
    }
}

fn keep_deleted(class: &Class) -> String {
    class
        .spec
        .keep_deleted_seconds
        .map_or_default(stor_input::duration::exact)
}

fn table(classes: &[Class]) -> Table {
    table! { class in classes;
        let spec = &class.spec;
        "NAME" left => spec.name.clone(),
        "REPLICAS" right => replicas(class),
        "POOL" left => spec.pool.clone().unwrap_or_else(|| "any".to_owned()),
        "TAGS" optional => spec.tags.join(" "),
        "TRANSPORT" optional => spec.transport.clone().unwrap_or_default(),
        "SPREAD" optional => spec.spread.clone().unwrap_or_default(),
        "TOGETHER" optional => spec.together.clone().unwrap_or_default(),
        "KEEP DELETED" optional => keep_deleted(class),
        "VOLUMES" right => class.volumes.to_string(),
    }
}

fn seconds(millis: u32) -> String {
    format!("{}s", f64::from(millis) / 1000.0)
}

fn describe(class: &Class) -> String {
    let spec = &class.spec;
    let mut fields = Fields::default();
    fields
        .field("Name", spec.name.as_str())
        .field("Replicas", replicas(class))
        .field("Pool", spec.pool.as_deref().unwrap_or("any"))
        .optional("Tags", &spec.tags.join(" "))
        .field(
            "Transport",
            spec.transport.as_deref().unwrap_or("best available on the node"),
        )
        .optional("Spread over", spec.spread.as_deref().unwrap_or_default())
        .optional("Together in", spec.together.as_deref().unwrap_or_default())
        .optional(
            "Scrub days",
            &spec.scrub_days.map_or_default(|days| days.to_string()),
        )
        .field(
            "Sector size",
            spec.sector_size.unwrap_or(DEFAULT_SECTOR_SIZE).to_string(),
        )
        .optional(
            "Checksums",
            &spec.checksums.map_or_default(|setting| setting.to_string()),
        )
        .optional(
            "Locality",
            &spec.locality.map_or_default(|setting| setting.to_string()),
        )
        .field(
            "Silence timeout",
            seconds(spec.silence_timeout_ms.unwrap_or(DEFAULT_SILENCE_TIMEOUT_MS)),
        )
        .field(
            "Request timeout",
            seconds(spec.request_timeout_ms.unwrap_or(DEFAULT_REQUEST_TIMEOUT_MS)),
        )
        .optional("Keep deleted", &keep_deleted(class))
        .optional("I/O ceiling", &limits(class.ceiling).unwrap_or_default())
        .field("Volumes", class.volumes.to_string());
    fields.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(name: &str) -> Class {
        let mut class = Class::default();
        class.spec.name = name.into();
        class
    }

    #[test]
    fn list_and_describe_output() {
        let mut fast = class("fast");
        fast.spec.replicas = 3;
        fast.spec.pool = Some("sp01".into());
        fast.spec.tags = vec!["nvme".into()];
        fast.spec.transport = Some("fuse".into());
        fast.spec.spread = Some("zone".into());
        fast.volumes = 7;
        let text = format!(
            "{}\n{}",
            table(&[class("default"), fast.clone()]).render(None),
            describe(&fast)
        );
        insta::assert_snapshot!(anstream::adapter::strip_str(&text).to_string());
    }
}
