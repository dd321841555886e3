//! `storctl volume adopt`: recovers a volume that is locked because the catalogue is older than the data on
//! its replicas, or that has only stale replicas left.

use stor_api::calls;
use stor_api::objects::VolumeAdoption;

use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::parse;

/// Arguments of `volume adopt`.
#[derive(Debug, clap::Args)]
pub(crate) struct AdoptArgs {
    /// Volume name; with --id, the name to give the volume
    #[arg(add = completion::volumes(), value_parser = parse::volume_name)]
    name: String,
    /// ID of a volume that is missing from the catalogue, as shown by `storctl status`
    #[arg(long, value_name = "VOLUME-ID")]
    id: Option<String>,
    /// Adopt even if some replicas that may hold newer data have not reported, or only a stale replica is left;
    /// the newer data is lost
    #[arg(long)]
    force: bool,
    /// With --id: tenant that will own the volume [default: none]
    #[arg(long, add = completion::tenants(), value_parser = parse::existing, requires = "id")]
    tenant: Option<String>,
    /// With --id: sector size of the volume [default: what its replicas record, or else 4096]
    #[arg(long, value_name = "BYTES", value_parser = stor_api::size::parse_sector, requires = "id")]
    sector_size: Option<u32>,
    /// The `wrapped_key` that an encrypted volume, or one of its backups, had in JSON output [default: what its
    /// replicas record]
    #[arg(long, value_name = "KEY")]
    wrapped_key: Option<String>,
}

pub(super) async fn adopt(context: &Context, args: AdoptArgs) -> Result<(), Failure> {
    let AdoptArgs {
        name,
        id,
        force,
        tenant,
        sector_size,
        wrapped_key,
    } = args;
    let adoption = VolumeAdoption {
        id,
        force,
        tenant,
        sector_size,
        wrapped_key,
    };
    let request = context.prepare(calls::adopt_volume(&name, &adoption)).await?;
    if force && context.yes {
        context.out.announce(&request.plan().await?);
    } else if force {
        let plan = request.plan().await?;
        let question = format!(
            "Volume {name} will be adopted from the replicas that have reported:\n  {}\nData stored only on \
             other replicas will be lost.",
            plan.steps.join("\n  ")
        );
        context.confirm(&question, &format!("storctl volume adopt {name} --force"))?;
    }
    let volume = request.send().await?;
    context.out.object(&volume, |volume| {
        let in_sync: Vec<&str> = volume
            .replicas
            .iter()
            .filter(|replica| replica.in_sync)
            .map(|replica| replica.node.as_str())
            .collect();
        format!(
            "volume {name} adopted: epoch {}, in sync: {}\n",
            volume.epoch,
            in_sync.join(", ")
        )
    })
}
