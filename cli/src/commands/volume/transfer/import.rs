//! `storctl volume import`.

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueHint;
use futures_util::{StreamExt as _, stream};
use stor_api::client::Error;
use stor_api::objects::{NbdImport, Volume, VolumeState};
use stor_api::transfer::{
    ContentChecksum, ImportRequest, ImportSummary, NAME_BUSY, Transfer, TransferState, data_runs, volume_size,
};
use stor_api::{calls, size};
use stor_client::settings::{Kind, Values};
use stor_encryption::{Cipher, DataKey};
use stor_input::disk_image;
use tokio::sync::mpsc;

use super::session::Session;
use super::source::Source;
use super::{CHUNKS_IN_FLIGHT, Chunk, FormatArg, Summary, blocking, cipher, unpack};
use crate::commands::backup::fill;
use crate::commands::volume::{self, placement::PlacementArgs};
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::existing::IfExists;
use crate::key_file::KeyFile;
use crate::parse::{self, VolumeSize};
use crate::wait::Poller;

/// How long an import waits for an abandoned one to release the name.
const NAME_TIMEOUT: Duration = Duration::from_secs(30);

/// Arguments of `volume import`.
#[derive(Debug, clap::Args)]
pub(crate) struct ImportArgs {
    /// Name of the new volume
    #[arg(value_parser = parse::volume_name)]
    name: String,
    /// Image file or block device, which may be compressed with gzip, xz or zstd; `-` reads standard input, and
    /// `nbd://HOST[:PORT][/EXPORT]` is read by the storage nodes
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
    /// Size of the volume, which a pipe must fill; without it, a pipe is first copied to a temporary file
    /// [default: the size of the image]
    #[arg(long, value_parser = parse::volume_size)]
    size: Option<VolumeSize>,
    /// Format of the image; raw takes the bytes as they are, and the others need qemu-img [default: detected from the contents]
    #[arg(long, ignore_case = true)]
    format: Option<FormatArg>,
    /// Read the backing files and extents that an image names; only for an image that you trust
    #[arg(long)]
    allow_external_files: bool,
    /// Encrypt the volume; the data is encrypted before it leaves this machine
    #[arg(long, requires = "key_file")]
    encrypt: bool,
    /// File with the key or passphrase of the new volume
    #[arg(long, value_name = "FILE", requires = "encrypt", value_hint = ValueHint::FilePath)]
    key_file: Option<PathBuf>,
    /// What `volume describe` calls the key [default: the name of the file]
    #[arg(long, value_name = "TEXT", requires = "encrypt")]
    key_name: Option<String>,
    /// With an NBD export: return as soon as the volume can be attached; it goes on filling
    #[arg(long)]
    background: bool,
    #[command(flatten)]
    placement: PlacementArgs,
    #[command(flatten)]
    if_exists: IfExists,
}

/// What the reading thread found.
struct Contents {
    length: u64,
    /// The checksum of the image.
    plain: ContentChecksum,
    /// The checksum of what the nodes store, if that is ciphertext.
    encrypted: Option<ContentChecksum>,
}

/// Fails unless an import with these options can have made the volume. The image is not compared.
fn require_match(volume: &Volume, args: &ImportArgs) -> Result<(), Failure> {
    let present = Values::of(Kind::Volume, &serde_json::json!(volume));
    let setting = args.placement.other_than(&present);
    let setting = setting
        .or(args
            .size
            .filter(|size| size.bytes > volume.size_bytes)
            .map(|_| "size"))
        .or((args.encrypt != volume.encrypted).then_some("encrypted"));
    let difference = match setting {
        Some(name) => format!("its setting {name} differs"),
        None if volume.blank => "it holds no imported data".to_owned(),
        None => return Ok(()),
    };
    let title = format!("volume {} already exists: {difference}", volume.name);
    Err(Failure::new(Exit::Conflict, title).help("choose another name"))
}

pub(crate) async fn import(context: &Context, args: ImportArgs) -> Result<(), Failure> {
    if let Some(url) = args.file.to_str().filter(|text| is_nbd_url(text)) {
        let url = url.to_owned();
        return import_nbd(context, &url, args).await;
    }
    let name = &args.name;
    if args.background {
        return Err(
            Failure::new(Exit::Usage, "--background needs an NBD export").help(
                "serve the image with `qemu-nbd --read-only --persistent --shared=0`, and pass nbd://HOST",
            ),
        );
    }
    let key_file = args.key_file.as_deref().map(KeyFile::read).transpose()?;
    // Fail before a pipe is consumed or an image is converted.
    match context.client.volume(name).await {
        Ok(volume) if !matches!(volume.state, VolumeState::Creating | VolumeState::Deleting) => {
            let existing = args
                .if_exists
                .of_copy()
                .check(&format!("volume {name}"), Some(&volume.created))?;
            require_match(&volume, &args)?;
            return context.out.created([existing], &volume, |_| String::new());
        }
        Ok(_) | Err(Error::NotFound { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let source = unpack::open_raw(
        &context.out,
        &args.file,
        unpack::Options {
            format: args.format.map(Into::into),
            allow_external_files: args.allow_external_files,
            size: args.size.map(|size| size.bytes),
        },
    )
    .await?;
    let mut volume = args
        .placement
        .request(name.clone(), size_of(&source, args.size)?)?;
    volume.sector_size = sector_size(context, &source, volume.sector_size);
    if let Some(key_file) = &key_file {
        volume.wrapped_key = Some(key_file.wrap(&DataKey::generate()?)?);
        volume.key_name = key_file.name(args.key_name);
    }
    let session = Session::new(context, format!("import of volume {name}"));
    let request = ImportRequest::new(session.id.clone(), volume);
    context
        .preview(vec![calls::start_import(&request).dry_run()])
        .await?;
    let (file, is_streamed) = (source.name.clone(), source.is_piped);
    let work = async {
        let transfer = start(&session, &request).await?;
        let cipher = cipher(&transfer, key_file.as_ref())?;
        let (contents, data_bytes) = upload(&session, source, transfer.size_bytes, cipher).await?;
        if is_streamed && volume_size(contents.length).is_none_or(|size| size < transfer.size_bytes) {
            let title = format!(
                "{file} ended after {} bytes, but --size is {}",
                contents.length, transfer.size_bytes
            );
            return Err(Failure::failed(title).help("check the program that writes the pipe; for a larger volume, give the image's size and resize afterwards"));
        }
        let stored = contents.encrypted.as_ref().unwrap_or(&contents.plain);
        let summary = ImportSummary::new(stored.to_hex(), contents.length);
        session
            .retry(async || {
                session
                    .client
                    .send(calls::finish_import(&session.id, &summary))
                    .await
            })
            .await?;
        session
            .wait_for(TransferState::Complete, "verifying the replicas")
            .await?;
        Ok(Summary {
            unverified: false,
            name: transfer.volume,
            file,
            sector_size: transfer.sector_size,
            size_bytes: transfer.size_bytes,
            image_bytes: contents.length,
            data_bytes,
            checksum: contents.plain.to_hex(),
        })
    };
    context.out.object(&session.run(work).await?, |done| {
        format!(
            "volume {name} imported from {}: {} with {} of data and {}-byte sectors\nverified checksum: {}\n",
            done.file,
            size::format(done.size_bytes),
            size::format(done.data_bytes),
            done.sector_size,
            done.checksum
        )
    })
}

/// Also true for the schemes with TLS or a unix socket, which the cluster refuses with the reason.
fn is_nbd_url(text: &str) -> bool {
    text.split_once("://")
        .is_some_and(|(scheme, _)| scheme.trim().to_ascii_lowercase().starts_with("nbd"))
}

async fn import_nbd(context: &Context, url: &str, args: ImportArgs) -> Result<(), Failure> {
    if args.encrypt || args.format.is_some() || args.allow_external_files {
        let title = "an NBD export is taken as it is, without --encrypt, --format or --allow-external-files";
        return Err(Failure::new(Exit::Usage, title).help("omit that option, or import an image file"));
    }
    let existing = volume::check_existing(context, &args.name, args.if_exists.of_copy()).await?;
    let volume = args
        .placement
        .request(args.name.clone(), args.size.map_or(0, |size| size.bytes))?;
    let jobs = context
        .send(
            calls::import_nbd(&NbdImport {
                url: url.to_owned(),
                volume,
            })
            .returning(),
        )
        .await?;
    fill::follow(context, jobs, (existing, url), args.background).await
}

fn too_large(name: &str, size: u64) -> Failure {
    Failure::new(
        Exit::Usage,
        format!("{name} is larger than the volume size of {size} bytes"),
    )
    .help("pass a larger --size, or none; a volume has at most 64 TiB")
}

fn size_of(source: &Source, requested: Option<VolumeSize>) -> Result<u64, Failure> {
    let length = source.length.unwrap_or(0);
    let size = requested
        .map(|size| size.bytes)
        .or(volume_size(length))
        .unwrap_or(size::MAX_VOLUME);
    if length > size {
        Err(too_large(&source.name, size))
    } else {
        Ok(size)
    }
}

fn sector_size(context: &Context, source: &Source, requested: Option<u32>) -> Option<u32> {
    let Some(hint) = disk_image::sector_hint(&source.head) else {
        return requested;
    };
    let (needed, evidence) = (hint.bytes, hint.evidence);
    match requested {
        None => context.out.remark(&format!("using {needed}-byte sectors, because the image has {evidence} for them")),
        Some(bytes) if bytes != needed => context.out.remark(&format!(
            "the image has {evidence} for {needed}-byte sectors, which may not work with --sector-size {bytes}"
        )),
        Some(_) => {}
    }
    requested.or(Some(needed))
}

async fn start(session: &Session<'_>, request: &ImportRequest) -> Result<Transfer, Failure> {
    let mut poller = Poller::new(NAME_TIMEOUT);
    loop {
        let result = session
            .retry(async || session.client.send(calls::start_import(request)).await)
            .await;
        match result.as_ref().err().and_then(|failure| failure.problem.as_ref()) {
            Some(problem) if problem.code() == NAME_BUSY => {
                session.report(0, 0, &format!("waiting: {}", problem.title));
            }
            _ => return result,
        }
        if !poller.pause().await {
            return result;
        }
    }
}

/// Sends the image. Returns its contents and the number of bytes sent.
async fn upload(
    session: &Session<'_>,
    source: Source,
    size: u64,
    cipher: Option<Cipher>,
) -> Result<(Contents, u64), Failure> {
    let (sender, mut chunks) = mpsc::channel(1);
    let reader = blocking(move || read_chunks(source, size, cipher.as_ref(), &sender));
    let write = async |Chunk { offset, data }| {
        session
            .retry(async || session.client.write_chunk(&session.id, offset, &data).await)
            .await?;
        Ok::<_, Failure>((offset, data.len() as u64))
    };
    let writes = stream::poll_fn(|context| chunks.poll_recv(context)).map(&write);
    let (mut writes, mut sent) = (writes.buffered(CHUNKS_IN_FLIGHT), 0);
    while let Some(written) = writes.next().await {
        let (offset, length) = written?;
        sent += length;
        session.report(offset + length, size, "sending");
    }
    Ok((reader.await?, sent))
}

fn read_chunks(
    mut source: Source,
    size: u64,
    cipher: Option<&Cipher>,
    chunks: &mpsc::Sender<Chunk>,
) -> Result<Contents, Failure> {
    let (mut plain, mut encrypted) = (ContentChecksum::default(), ContentChecksum::default());
    let name = source.name.clone();
    let length = source.read(|start, window| {
        if start + window.len() as u64 > size {
            return Err(too_large(&name, size));
        }
        for run in data_runs(window) {
            let offset = start + run.start as u64;
            let mut data = window.get(run).unwrap_or_default().to_vec();
            data.resize(data.len().next_multiple_of(4096), 0);
            plain.update(offset, &data);
            if let Some(cipher) = cipher {
                cipher.encrypt(offset, &mut data);
                encrypted.update(offset, &data);
            }
            chunks
                .blocking_send(Chunk { offset, data })
                .map_err(|_| Failure::failed("the import has ended"))?;
        }
        Ok(())
    })?;
    Ok(Contents {
        length,
        plain,
        encrypted: cipher.map(|_| encrypted),
    })
}
