//! `storctl volume rekey`: wraps the data key of a volume with another passphrase.

use std::path::PathBuf;

use clap::{Args, ValueHint};
use stor_api::calls;
use stor_api::client::Filter;
use stor_api::objects::{Rekey, Volume};

use crate::commands::completion;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::key_file::KeyFile;
use crate::output::Done;
use crate::parse;

/// Arguments of `volume rekey`.
#[derive(Debug, Args)]
pub(crate) struct RekeyArgs {
    /// Volume name
    #[arg(add = completion::volumes(), value_parser = parse::existing, required_unless_present = "all")]
    name: Option<String>,
    /// Change every volume that has the current key
    #[arg(long, conflicts_with = "name")]
    all: bool,
    /// File with the current passphrase or key
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    key_file: PathBuf,
    /// File with the new passphrase or key
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    new_key_file: PathBuf,
    /// What `volume describe` calls the new key [default: the name of the file]
    #[arg(long, value_name = "TEXT")]
    key_name: Option<String>,
}

pub(super) async fn rekey(context: &Context, args: RekeyArgs) -> Result<(), Failure> {
    let (old, new) = (KeyFile::read(&args.key_file)?, KeyFile::read(&args.new_key_file)?);
    let key_name = new.name(args.key_name);
    let keys = (&old, &new, key_name.as_deref());
    if let Some(name) = &args.name {
        rekey_one(context, name, keys).await?;
        context.out.remark("nodes need the new key at the next attach; keep the old one for existing clones and backups, which keep the key that they were made with");
        return Ok(());
    }
    // A repeated command finds its volumes with the new key.
    let mut volumes = context.client.volumes(&Filter::default()).await?;
    volumes.retain(|one| one.encrypted);
    let has_neither = |one: &mut Volume| {
        [&old, &new]
            .iter()
            .all(|key| key.open("", one.wrapped_key.as_deref()).is_err())
    };
    let others: Vec<String> = volumes
        .extract_if(.., has_neither)
        .map(|one| one.label())
        .collect();
    if volumes.is_empty() {
        let title = format!("no volume has the key in {}", args.key_file.display());
        return Err(Failure::new(Exit::Unauthorized, title).help("pass the file with the current key"));
    }
    if !others.is_empty() {
        context.out.remark(&format!(
            "these volumes have neither key, and keep theirs: {}",
            others.join(", ")
        ));
    }
    let trash = context.client.deleted_volumes(&Filter::default()).await?;
    for volume in trash
        .iter()
        .filter(|one| old.open("", one.wrapped_key.as_deref()).is_ok())
    {
        context.out.remark(&format!(
            "volume {} in the trash keeps the old key",
            volume.label()
        ));
    }
    context
        .out
        .remark("nodes need the new key at the next attach; keep the old one for existing backups");
    let names: Vec<String> = volumes.into_iter().map(|one| one.name).collect();
    context
        .for_all(&names, async |context: &Context, name: &str| {
            rekey_one(context, name, keys).await
        })
        .await
}

async fn rekey_one(
    context: &Context,
    name: &str,
    (old, new, key_name): (&KeyFile, &KeyFile, Option<&str>),
) -> Result<(), Failure> {
    let volume = context.client.volume(name).await?;
    let object = format!("volume {}", volume.label());
    let current = volume.wrapped_key;
    let wrapped = match new.open(&object, current.as_deref()) {
        Ok(_) if key_name.is_some() && key_name != volume.key_name.as_deref() => {
            current.clone().unwrap_or_default()
        }
        Ok(_) => {
            return context.out.done(
                &Done::new("volume", name, "unchanged"),
                &format!("{object} already has the new key, nothing was changed"),
            );
        }
        Err(wrong) if wrong.exit == Exit::Unauthorized => {
            new.wrap(&old.open(&object, current.as_deref())?)?
        }
        Err(failure) => return Err(failure),
    };
    let rekey = Rekey {
        old_wrapped_key: current.unwrap_or_default(),
        new_wrapped_key: wrapped,
        key_name: key_name.map(str::to_owned),
    };
    context.send(calls::rekey_volume(name, &rekey)).await?;
    context.out.done(
        &Done::new("volume", name, "rekeyed"),
        &format!("{object} has the new key"),
    )
}
