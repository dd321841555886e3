//! `storctl volume unclaimed`: where a Kubernetes cluster and the catalogue disagree about what there is.
//!
//! Kubernetes is not asked: whoever may look at its volumes hands over what `kubectl get pv -o json` prints.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::PathBuf;

use clap::Args;
use serde::{Deserialize, Serialize};
use stor_api::client::Filter;
use stor_api::objects::{Volume, VolumeState};
use stor_api::size;

use crate::commands::completion;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::table::{Column, Table};
use crate::parse;

/// Of `volume unclaimed`.
#[derive(Debug, Args)]
pub(crate) struct UnclaimedArgs {
    /// The tenant that the Kubernetes cluster is
    #[arg(long, add = completion::tenants(), value_parser = parse::existing)]
    tenant: String,
    /// Name of the driver there
    #[arg(long, default_value = "csi.stor.dev")]
    driver: String,
    /// What `kubectl get pv -o json` printed; -: standard input
    #[arg(value_name = "FILE", default_value = "-")]
    file: PathBuf,
}

#[derive(Debug, Deserialize)]
struct List {
    kind: String,
    items: Vec<Item>,
}

#[derive(Debug, Deserialize)]
struct Item {
    metadata: Metadata,
    spec: Spec,
}

#[derive(Debug, Deserialize)]
struct Metadata {
    name: String,
}

#[derive(Debug, Deserialize)]
struct Spec {
    csi: Option<Csi>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Csi {
    driver: String,
    volume_handle: String,
}

/// One that only one side knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Unmatched {
    volume: String,
    size_bytes: Option<u64>,
    claim: String,
    created: String,
    what: String,
}

pub(super) async fn unclaimed(context: &Context, args: UnclaimedArgs) -> Result<(), Failure> {
    let known = read(&args)?;
    let tenant = context.client.tenant(&args.tenant).await?.name;
    let filter = Filter {
        tenant: Some(tenant.clone()),
        ..Filter::default()
    };
    let volumes = context.client.volumes(&filter).await?;
    let found = compare(&volumes, &known);
    let none =
        format!("every volume of tenant {tenant} has a PersistentVolume, and each of those its volume");
    context.out.list(found, &none, table)
}

/// The names of PersistentVolumes by the volumes that they name.
fn read(args: &UnclaimedArgs) -> Result<BTreeMap<String, String>, Failure> {
    let name = args.file.display();
    let text = if args.file.as_os_str() == "-" {
        let mut text = Vec::new();
        std::io::stdin().read_to_end(&mut text).map(|_| text)
    } else {
        std::fs::read(&args.file)
    };
    let text = text.map_err(|error| Failure::new(Exit::Usage, format!("{name} can't be read: {error}")))?;
    let list: List = serde_json::from_str(&stor_input::text::decode(&text)).map_err(|error| {
        Failure::new(
            Exit::Usage,
            format!("{name} is no list of PersistentVolumes: {error}"),
        )
        .help(format!(
            "kubectl get pv -o json | storctl volume unclaimed --tenant {}",
            args.tenant
        ))
    })?;
    // Of another kind, all volumes would seem to be nobody's.
    if !matches!(list.kind.as_str(), "List" | "PersistentVolumeList") {
        return Err(Failure::new(
            Exit::Usage,
            format!("{name} is a {}, and no list", list.kind),
        ));
    }
    let of_driver = |item: Item| {
        let csi = item.spec.csi.filter(|csi| csi.driver == args.driver)?;
        Some((csi.volume_handle, item.metadata.name))
    };
    Ok(list.items.into_iter().filter_map(of_driver).collect())
}

fn compare(volumes: &[Volume], known: &BTreeMap<String, String>) -> Vec<Unmatched> {
    let there = |volume: &&Volume| volume.state != VolumeState::Deleting;
    let unnamed = volumes
        .iter()
        .filter(there)
        .filter(|volume| !known.contains_key(&volume.name));
    let absent = known
        .iter()
        .filter(|(name, _)| !volumes.iter().filter(there).any(|volume| volume.name == **name));
    let unnamed = unnamed.map(|volume| Unmatched {
        volume: volume.name.clone(),
        size_bytes: Some(volume.size_bytes),
        claim: super::render::claim(volume),
        created: volume.created.clone(),
        what: "no PersistentVolume names it".to_owned(),
    });
    let absent = absent.map(|(name, of)| Unmatched {
        volume: name.clone(),
        size_bytes: None,
        claim: String::new(),
        created: String::new(),
        what: format!("PersistentVolume {of} names it, and it is not there"),
    });
    unnamed.chain(absent).collect()
}

fn table(found: &[Unmatched]) -> Table {
    let mut table = Table::new(&[
        Column::left("VOLUME"),
        Column::right("SIZE"),
        Column::left("CLAIM"),
        Column::left("CREATED"),
        Column::left("WHAT"),
    ]);
    for one in found {
        let or_dash = |text: &str| {
            if text.is_empty() {
                "-".to_owned()
            } else {
                text.to_owned()
            }
        };
        table.row([
            one.volume.clone().into(),
            one.size_bytes.map_or_else(|| "-".to_owned(), size::format).into(),
            or_dash(&one.claim).into(),
            or_dash(&one.created).into(),
            one.what.clone().into(),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_side_is_held_against_the_other() {
        let volume = |name: &str, state: &str| -> Volume {
            serde_json::from_value(serde_json::json!({
                "name": name, "id": "", "size_bytes": 4096, "state": state, "reason": "", "epoch": 0, "config": 0,
                "min_in_sync": 1, "replicas": [], "attachments": [], "created": "", "revision": 1,
                "properties": {"kubernetes/namespace": "shop", "kubernetes/claim": "db"},
            }))
            .unwrap()
        };
        let volumes = [
            volume("kc1.a", "healthy"),
            volume("kc1.b", "healthy"),
            volume("kc1.c", "deleting"),
        ];
        let known = [("kc1.a", "pv-a"), ("kc1.c", "pv-c")];
        let known = known
            .map(|(volume, name)| (volume.to_owned(), name.to_owned()))
            .into();
        let found = compare(&volumes, &known);
        let told: Vec<_> = found
            .iter()
            .map(|one| (one.volume.as_str(), one.claim.as_str()))
            .collect();
        assert_eq!(told, [("kc1.b", "shop/db"), ("kc1.c", "")]);
    }
}
