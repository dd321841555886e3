//! `backup export` and `backup list --from`, which read a remote from this machine and use no cluster.

use std::ops::Range;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, ValueHint};
use serde::Serialize;
use stor_api::objects::{self, Backup};
use stor_api::size;
use stor_backup::{
    Credentials, Entry, FileSink, Patience, Query, Record, Repository, Secret, Settings, Sink,
};
use stor_encryption::Cipher;
use stor_input::disk_image::Format;
use tokio::signal::unix::{SignalKind, signal};
use uuid::Uuid;

use super::decrypting_sink::DecryptingSink;
use super::{BackupVerb, ListArgs, backup_name, render};
use crate::commands::remote::access::AccessArgs;
use crate::error::{Exit, Failure};
use crate::global_options::Global;
use crate::key_file::KeyFile;
use crate::output::Output;
use crate::output::image_file::{ImageFile, warn_of_extension, write_failure};
use crate::output::progress::Progress;
use crate::parse;
use crate::snapshot_name::Name;

const PAGE_SIZE: usize = 500;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `storctl backup export`.
#[derive(Debug, Args)]
pub(crate) struct ExportArgs {
    /// Backup name
    #[arg(value_name = "VOLUME@NAME", value_parser = backup_name)]
    backup: Name,
    /// Image file to create; it is sparse, and only you can read it
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
    /// Location of the backups: `s3://BUCKET/PREFIX` or `file:///PATH`
    #[arg(long, value_name = "URL")]
    from: String,
    #[command(flatten)]
    access: AccessArgs,
    /// Tenant that owns the backup, if several have one of this name
    #[arg(long, value_parser = parse::existing)]
    tenant: Option<String>,
    /// Key file of the encrypted volume at the time of the backup; without it, the image is ciphertext
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    key_file: Option<PathBuf>,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
    /// If the backup is damaged, write its intact parts, list the rest, and exit with 1
    #[arg(long)]
    partial: bool,
}

/// The result of an export, as printed.
#[derive(Debug, Serialize)]
struct Exported {
    file: PathBuf,
    #[serde(flatten)]
    backup: Backup,
    /// The byte ranges that `--partial` has left out. They read as zeros.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing: Vec<Range<u64>>,
}

/// Runs a subcommand for which [`BackupVerb::needs_no_cluster`] is true.
pub(crate) async fn run(global: &Global, out: &Output, verb: BackupVerb) -> Result<(), Failure> {
    match verb {
        BackupVerb::Export(args) => export(global, out, *args).await,
        BackupVerb::List(args) => list(global, out, *args).await,
        _ => Err(Failure::failed("the command needs a cluster")),
    }
}

fn settings(global: &Global, mut access: AccessArgs, url: &str) -> Result<Settings, Failure> {
    // No controller is contacted, so `--ca-file` can only mean the endpoint. Its variable means the cluster.
    let variable = std::env::var("STOR_CA_FILE").ok();
    let flag = global
        .connection
        .ca_file
        .as_ref()
        .filter(|path| Some(*path) != variable.as_ref());
    access.endpoint_ca_file = access.endpoint_ca_file.or_else(|| flag.map(PathBuf::from));
    let spec = access.read(url)?;
    let secret = |secret: objects::Secret| Secret(secret.0);
    let key = spec.credentials.map(|key| Credentials::AccessKey {
        id: secret(key.access_key_id),
        secret: secret(key.secret_access_key),
        session_token: key.session_token.map(secret),
    });
    Ok(Settings {
        url: spec.url,
        endpoint: spec.endpoint,
        region: spec.region,
        credentials: key.or(spec.instance_credentials.then_some(Credentials::Instance)),
        ca_certificates: spec.ca_certificates,
        passphrase: spec.passphrase.map(secret),
        repository_id: None,
        proxy: spec.proxy,
        virtual_hosted: spec.virtual_hosted,
    })
}

/// Reads every page of a listing.
async fn entries(settings: &Settings, query: Query) -> Result<Vec<Entry>, Failure> {
    let repository = Repository::open(settings, Patience::Interactive).await?;
    let (mut all, mut query) = (
        Vec::new(),
        Query {
            limit: PAGE_SIZE,
            ..query
        },
    );
    loop {
        let page = repository.list(&query).await?;
        all.extend(page.entries);
        match page.next {
            Some(next) => query.after = next,
            None => return Ok(all),
        }
    }
}

/// The backup as the API would describe it, with the URL in place of the remote's name.
fn to_object(url: &str, entry: Entry) -> Backup {
    let mut backup = Backup::default();
    url.clone_into(&mut backup.remote);
    (backup.volume, backup.name, backup.tenant) =
        (entry.backup.volume, entry.backup.name, entry.backup.tenant);
    match entry.record {
        Err(error) => backup.error = Some(error),
        Ok(record) => {
            let description = record.description;
            backup.volume_id = description.volume_id.to_string();
            backup.snapshot_id = description.snapshot_id.to_string();
            backup.cluster_id = description.cluster_id.to_string();
            backup.size_bytes = description.size_bytes;
            backup.sector_size = description.sector_size.unwrap_or(objects::DEFAULT_SECTOR_SIZE);
            backup.wrapped_key = description.wrapped_key;
            backup.data_bytes = record.data_bytes;
            backup.read_bytes = record.read_bytes;
            backup.uploaded_bytes = record.uploaded_bytes;
            backup.class = description.class;
            backup.replicas = description.replicas;
            backup.properties = description.properties;
            backup.pinned = entry.is_pinned;
            backup.group = description.group.map(|group| group.id.to_string());
            backup.schedule = description.run.map(|run| run.schedule);
            backup.created = description.created;
            backup.finished = record.finished;
        }
    }
    backup
}

async fn list(global: &Global, out: &Output, args: ListArgs) -> Result<(), Failure> {
    let settings = settings(global, args.access, &args.from.unwrap_or_default())?;
    let query = Query {
        volume: args.volume,
        tenant: args.tenant,
        ..Query::default()
    };
    let found = entries(&settings, query).await?.into_iter();
    let backups = found.map(|entry| to_object(&settings.url, entry)).collect();
    out.list(backups, "no backups found", render::table)
}

/// Finds the one backup with this name. Without `tenant`, a backup that has no owner comes first.
async fn find(settings: &Settings, name: &Name, tenant: Option<String>) -> Result<Entry, Failure> {
    let query = Query {
        volume: Some(name.volume.clone()),
        name: Some(name.name.clone()),
        tenant,
        ..Query::default()
    };
    let mut found = entries(settings, query).await?;
    if found.iter().any(|entry| entry.backup.tenant.is_none()) {
        found.retain(|entry| entry.backup.tenant.is_none());
    }
    if found.len() > 1 {
        let owners: Vec<_> = found
            .into_iter()
            .filter_map(|entry| entry.backup.tenant)
            .collect();
        return Err(
            Failure::new(Exit::Conflict, format!("several tenants have a backup {name}"))
                .help(format!("pass --tenant with one of: {}", owners.join(", "))),
        );
    }
    found.pop().ok_or_else(|| {
        Failure::new(
            Exit::NotFound,
            format!("backup {name} not found in {}", settings.url),
        )
        .help("list the backups with `storctl backup list --from URL`")
    })
}

async fn export(global: &Global, out: &Output, args: ExportArgs) -> Result<(), Failure> {
    let (name, path) = (&args.backup, &args.file);
    ImageFile::check(path, args.force)?;
    let key_file = args.key_file.as_deref().map(KeyFile::read).transpose()?;
    let settings = settings(global, args.access, &args.from)?;
    let entry = find(&settings, name, args.tenant).await?;
    let record = entry
        .record
        .clone()
        .map_err(|error| Failure::failed(format!("cannot read backup {name}")).detail(error))?;
    let cipher = cipher(out, name, &record, key_file)?;
    warn_of_extension(path, Format::Raw);
    let [size, data] = [record.description.size_bytes, record.data_bytes].map(size::format);
    if global.dry_run {
        return out.step(format!(
            "write backup {name} to {}: {size}, with {data} of data",
            path.display()
        ));
    }
    let repository = Repository::open(&settings, Patience::Background).await?;
    // The handlers come first, so that no signal leaves the temporary file behind.
    let catch =
        |kind| signal(kind).map_err(|error| Failure::failed(format!("cannot handle signals: {error}")));
    let (mut interrupt, mut terminate) = (catch(SignalKind::interrupt())?, catch(SignalKind::terminate())?);
    let (image, file) = ImageFile::create(path, record.description.size_bytes, args.force)?;
    let write = async {
        let sink = FileSink::new(file.try_clone().map_err(|error| write_failure(path, &error))?);
        let sink: Arc<dyn Sink> = match cipher {
            Some(cipher) => Arc::new(DecryptingSink { file: sink, cipher }),
            None => Arc::new(sink),
        };
        let display = Progress::new(out.format, &format!("export of {name}"));
        let missing = download(&repository, &record, sink, args.partial, display).await?;
        let synced = tokio::task::spawn_blocking(move || file.sync_all()).await;
        synced
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| write_failure(path, &error))?;
        Ok(missing)
    };
    let interrupted = || {
        Err(Failure::failed(format!(
            "interrupted; {} was not written",
            path.display()
        )))
    };
    let missing = tokio::select! {
        result = write => result,
        _ = interrupt.recv() => interrupted(),
        _ = terminate.recv() => interrupted(),
    }?;
    image.commit()?;
    let exported = Exported {
        file: path.clone(),
        backup: to_object(&settings.url, entry),
        missing,
    };
    out.object(&exported, |exported| {
        let mut text = format!(
            "backup {name} written to {}: {size}, with {data} of data\n",
            path.display()
        );
        for range in &exported.missing {
            let length = size::format(range.end - range.start);
            text.extend([format!("missing: {length} at offset {}\n", range.start)]);
        }
        text
    })?;
    match exported.missing.iter().map(|range| range.end - range.start).sum() {
        0 => Ok(()),
        bytes => Err(Failure::failed(format!(
            "backup {name} is damaged, so the image lacks {}",
            size::format(bytes)
        ))
        .detail("The listed ranges read as zeros.")
        .help("import the image with `storctl volume import`, and check its filesystem before you use it")),
    }
}

/// Returns the cipher that decrypts a backup, if a key file was given.
fn cipher(
    out: &Output,
    name: &Name,
    record: &Record,
    key_file: Option<KeyFile>,
) -> Result<Option<Cipher>, Failure> {
    let wrapped_key = record.description.wrapped_key.as_deref();
    let Some(key_file) = key_file else {
        if wrapped_key.is_some() {
            out.remark("the volume is encrypted, so the image is ciphertext; pass --key-file to decrypt it");
        }
        return Ok(None);
    };
    let key = key_file.open(&format!("the volume in backup {name}"), wrapped_key)?;
    match record
        .description
        .sector_size
        .unwrap_or(objects::DEFAULT_SECTOR_SIZE)
    {
        sector_size @ (512 | 4096) => Ok(Some(Cipher::new(&key, sector_size))),
        other => Err(Failure::failed(format!(
            "backup {name} has the unsupported sector size {other}"
        ))),
    }
}

async fn download(
    repository: &Repository,
    record: &Record,
    sink: Arc<dyn Sink>,
    is_partial: bool,
    mut display: Progress,
) -> Result<Vec<Range<u64>>, Failure> {
    let progress = Arc::new(stor_backup::Progress::default());
    let mut restore = pin!(async {
        if is_partial {
            return repository.salvage(record, sink, &progress).await;
        }
        repository
            .restore(record, Uuid::new_v4(), sink, &progress)
            .await
            .map(|()| Vec::new())
    });
    loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, &mut restore).await {
            Ok(result) => return Ok(result?),
            Err(_) => display.update(progress.done_bytes(), progress.total_bytes(), "downloading"),
        }
    }
}
