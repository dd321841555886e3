//! `storctl volume unclaimed`: lists volumes that exist in only one of a Kubernetes cluster and the
//! catalogue.
//!
//! The command does not contact Kubernetes. The user supplies the output of `kubectl get pv -o json`.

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
use crate::output::table::Table;
use crate::parse;

/// Arguments of `volume unclaimed`.
#[derive(Debug, Args)]
pub(crate) struct UnclaimedArgs {
    /// Tenant of the Kubernetes cluster
    #[arg(long, add = completion::tenants(), value_parser = parse::existing)]
    tenant: String,
    /// Name of the CSI driver in that cluster
    #[arg(long, default_value = "csi.stor.dev")]
    driver: String,
    /// File with the output of `kubectl get pv -o json`, or - for standard input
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

/// A volume that exists only in the catalogue or only in Kubernetes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Unmatched {
    volume: String,
    size_bytes: Option<u64>,
    claim: String,
    created: String,
    #[serde(rename = "what")]
    problem: String,
}

pub(super) async fn unclaimed(context: &Context, args: UnclaimedArgs) -> Result<(), Failure> {
    let persistent_volumes = read(&args)?;
    let tenant = context.client.tenant(&args.tenant).await?.name;
    let filter = Filter {
        tenant: Some(tenant.clone()),
        ..Filter::default()
    };
    let volumes = context.client.volumes(&filter).await?;
    let found = compare(&volumes, &persistent_volumes);
    let empty_message = format!("all volumes of tenant {tenant} match the PersistentVolumes");
    context.out.list(found, &empty_message, table)
}

/// Reads the input and returns the PersistentVolume names, keyed by the Stor volume that each refers to.
fn read(args: &UnclaimedArgs) -> Result<BTreeMap<String, String>, Failure> {
    let name = args.file.display();
    let text = if args.file.as_os_str() == "-" {
        let mut text = Vec::new();
        std::io::stdin().read_to_end(&mut text).map(|_| text)
    } else {
        std::fs::read(&args.file)
    };
    let text = text.and_then(|bytes| Ok(stor_input::text::decode(&bytes)?.into_owned()));
    let text = text.map_err(|error| Failure::new(Exit::Usage, format!("cannot read {name}: {error}")))?;
    let list: List = serde_json::from_str(&text).map_err(|error| {
        Failure::new(
            Exit::Usage,
            format!("cannot parse {name} as a list of PersistentVolumes: {error}"),
        )
        .help(format!(
            "kubectl get pv -o json | storctl volume unclaimed --tenant {}",
            args.tenant
        ))
    })?;
    // With a document of another kind, every volume would appear to be unclaimed.
    if !matches!(list.kind.as_str(), "List" | "PersistentVolumeList") {
        return Err(Failure::new(
            Exit::Usage,
            format!(
                "{name} has kind {}, but a list of PersistentVolumes is required",
                list.kind
            ),
        ));
    }
    let of_driver = |item: Item| {
        let csi = item.spec.csi.filter(|csi| csi.driver == args.driver)?;
        Some((csi.volume_handle, item.metadata.name))
    };
    Ok(list.items.into_iter().filter_map(of_driver).collect())
}

fn compare(volumes: &[Volume], persistent_volumes: &BTreeMap<String, String>) -> Vec<Unmatched> {
    let is_live = |volume: &&Volume| volume.state != VolumeState::Deleting;
    let unreferenced = volumes
        .iter()
        .filter(is_live)
        .filter(|volume| !persistent_volumes.contains_key(&volume.name));
    let missing = persistent_volumes
        .iter()
        .filter(|(name, _)| !volumes.iter().filter(is_live).any(|volume| volume.name == **name));
    let unreferenced = unreferenced.map(|volume| Unmatched {
        volume: volume.name.clone(),
        size_bytes: Some(volume.size_bytes),
        claim: volume.claim().unwrap_or_default(),
        created: volume.created.clone(),
        problem: "no PersistentVolume refers to this volume".to_owned(),
    });
    let missing = missing.map(|(name, pv_name)| Unmatched {
        volume: name.clone(),
        size_bytes: None,
        claim: String::new(),
        created: String::new(),
        problem: format!("PersistentVolume {pv_name} refers to this volume, but it does not exist"),
    });
    unreferenced.chain(missing).collect()
}

fn table(found: &[Unmatched]) -> Table {
    table! { entry in found;
        let or_dash = |text: &str| {
            if text.is_empty() {
                "-".to_owned()
            } else {
                text.to_owned()
            }
        };
        "VOLUME" left => entry.volume.clone(),
        "SIZE" right => entry.size_bytes.map_or_else(|| "-".to_owned(), size::format),
        "CLAIM" optional => entry.claim.clone(),
        "CREATED" left => or_dash(&entry.created),
        "PROBLEM" left => entry.problem.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_missing_on_either_side_are_reported() {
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
        let persistent_volumes = [("kc1.a", "pv-a"), ("kc1.c", "pv-c")];
        let persistent_volumes = persistent_volumes
            .map(|(volume, name)| (volume.to_owned(), name.to_owned()))
            .into();
        let found = compare(&volumes, &persistent_volumes);
        let reported: Vec<_> = found
            .iter()
            .map(|entry| (entry.volume.as_str(), entry.claim.as_str()))
            .collect();
        assert_eq!(reported, [("kc1.b", "shop/db"), ("kc1.c", "")]);
    }
}
