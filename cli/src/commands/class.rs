//! The `storctl class` commands.

mod set;

use clap::Subcommand;
use stor_api::calls;
use stor_api::name::TransportKind;
use stor_api::objects::{
    Checksums, Class, ClassSpec, DEFAULT_REQUEST_TIMEOUT_MS, DEFAULT_SECTOR_SIZE, DEFAULT_SILENCE_TIMEOUT_MS,
    Locality,
};

use crate::ceiling::limits;
use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::existing::IfExists;
use crate::output::Done;
use crate::output::table::{Column, Fields, Table};
use crate::parse;

/// Subcommands of `storctl class`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClassVerb {
    /// Create a class (a template for volumes)
    Create {
        /// Class name
        #[arg(value_parser = parse::class_name)]
        name: String,
        /// Number of replicas for each volume [default: 3, or 2 unless three storage nodes can hold them]
        #[arg(long, value_parser = clap::value_parser!(u8).range(1..=8))]
        replicas: Option<u8>,
        /// Pool to allocate replicas from [default: any]
        #[arg(long, add = completion::pools(), value_parser = parse::existing)]
        pool: Option<String>,
        /// Tag that the pool must have; repeatable
        #[arg(long, value_delimiter = ',', value_parser = parse::tag)]
        tag: Vec<String>,
        /// How nodes access the volumes: ublk, nbd or fuse (block device), or socket (NBD on a unix socket)
        /// [default: the best available on the node]
        #[arg(long, value_parser = TransportKind::NAMES)]
        transport: Option<String>,
        /// Node property, such as zone, that must differ between replicas
        #[arg(long, value_name = "PROPERTY", value_parser = parse::property_key)]
        spread: Option<String>,
        /// Node property that must be the same for all replicas
        #[arg(long, value_name = "PROPERTY", value_parser = parse::property_key)]
        together: Option<String>,
        /// Days between automatic scrubs; 0 disables them [default: the cluster setting]
        #[arg(long, value_name = "DAYS", value_parser = stor_input::duration::days::<u16>)]
        scrub_days: Option<u16>,
        /// Logical sector size of the volumes: 512 or 4096 [default: 4096]
        #[arg(long, value_name = "BYTES", value_parser = stor_api::size::parse_sector)]
        sector_size: Option<u32>,
        /// Whether the volumes have checksums [default: on]
        #[arg(long, value_name = "on|off")]
        checksums: Option<Checksums>,
        /// Whether a replica moves to the node that uses the volume [default: off]
        #[arg(long, value_name = "best-effort|off")]
        locality: Option<Locality>,
        /// Eject a replica that responds to nothing for this long: 500ms to 30s [default: 1.5s]
        #[arg(long, value_name = "DURATION", value_parser = stor_input::duration::milliseconds)]
        silence_timeout: Option<u32>,
        /// Eject a replica that makes no progress for this long: 6s to 2m, and at least twice the silence timeout
        /// [default: 10s]
        #[arg(long, value_name = "DURATION", value_parser = stor_input::duration::milliseconds)]
        request_timeout: Option<u32>,
        /// Keep deleted volumes and their snapshots in the trash for this time, such as 7d; 0 deletes them at
        /// once [default: 7d, while their pools have room]
        #[arg(long, value_name = "DURATION", value_parser = stor_input::duration::keep_deleted)]
        keep_deleted: Option<u64>,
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
    Set(set::SetArgs),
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
            replicas,
            pool,
            tag,
            transport,
            spread,
            together,
            scrub_days,
            sector_size,
            checksums,
            locality,
            silence_timeout,
            request_timeout,
            keep_deleted,
            if_exists,
        } => {
            let lookup = context.client.class(&name).await;
            let existing = if_exists.check_lookup(&format!("class {name}"), lookup, |_| None)?;
            let replicas = replicas.unwrap_or(0);
            let spec = ClassSpec {
                name,
                replicas,
                pool,
                tags: tag,
                transport,
                spread,
                together,
                scrub_days,
                sector_size,
                silence_timeout_ms: silence_timeout,
                request_timeout_ms: request_timeout,
                locality,
                checksums,
                keep_deleted_seconds: keep_deleted,
            };
            let class = context.send(calls::create_class(&spec)).await?;
            context.out.created(existing, &class, |class| {
                format!("class {} created\n", class.spec.name)
            })
        }
        ClassVerb::List => context.out.list(
            context.client.classes().await?,
            "no classes found; create one with `storctl class create NAME`",
            table,
        ),
        ClassVerb::Set(args) => set::set(context, args).await,
        ClassVerb::Describe { name } => context.out.object(&context.client.class(&name).await?, describe),
        ClassVerb::Delete { names } => {
            context
                .for_each(&names, async |context, name| delete(context, name).await)
                .await
        }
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
    context.out.done(
        &Done::new("class", name, "deleted"),
        &format!("class {name} deleted"),
    )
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
    let mut table = Table::new(&[
        Column::left("NAME"),
        Column::right("REPLICAS"),
        Column::left("POOL"),
        Column::optional("TAGS"),
        Column::optional("TRANSPORT"),
        Column::optional("SPREAD"),
        Column::optional("TOGETHER"),
        Column::optional("KEEP DELETED"),
        Column::right("VOLUMES"),
    ]);
    for class in classes {
        let spec = &class.spec;
        table.row([
            spec.name.clone().into(),
            replicas(class).into(),
            spec.pool.clone().unwrap_or_else(|| "any".to_owned()).into(),
            spec.tags.join(" ").into(),
            spec.transport.clone().unwrap_or_default().into(),
            spec.spread.clone().unwrap_or_default().into(),
            spec.together.clone().unwrap_or_default().into(),
            keep_deleted(class).into(),
            class.volumes.to_string().into(),
        ]);
    }
    table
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
