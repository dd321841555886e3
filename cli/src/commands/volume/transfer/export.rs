//! `storctl volume export`.

use std::fs::File;
use std::path::{Path, PathBuf};

use clap::{ValueEnum as _, ValueHint};
use futures_util::{StreamExt as _, stream};
use stor_api::objects::SnapshotPart;
use stor_api::transfer::{
    ContentChecksum, ExportRequest, MAX_CHUNK_BYTES, Transfer, TransferState, data_runs,
};
use stor_api::{calls, size};
use stor_encryption::Cipher;
use stor_input::disk_image::Format;
use tokio::sync::mpsc;

use super::session::Session;
use super::sink::Sink;
use super::{CHUNKS_IN_FLIGHT, Chunk, FormatArg, Summary, blocking, cipher, qemu_img, scratch_file};
use crate::commands::completion;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::key_file::KeyFile;
use crate::output::image_file::{ImageFile, warn_of_extension, write_failure};
use crate::output::{self, note, stderr};
use crate::{parse, snapshot_name};

/// Arguments of `volume export`.
#[derive(Debug, clap::Args)]
pub(crate) struct ExportArgs {
    /// Volume or snapshot; a volume may be in use, and is read through a temporary snapshot
    #[arg(value_name = "VOLUME[@SNAPSHOT]", add = completion::volumes(), value_parser = volume_or_snapshot)]
    source: (String, Option<String>),
    /// Image file to create, or block device; `-` writes to standard output
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,
    /// Format of the image; all but raw need qemu-img [default: from the file extension, otherwise raw]
    #[arg(long, ignore_case = true)]
    format: Option<FormatArg>,
    /// Replace an existing file, or overwrite a block device
    #[arg(long)]
    force: bool,
    /// File with the key or passphrase of an encrypted volume; the data is decrypted on this machine
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    key_file: Option<PathBuf>,
    /// Write the ciphertext of an encrypted volume
    #[arg(long, conflicts_with = "key_file")]
    raw: bool,
}

fn volume_or_snapshot(text: &str) -> Result<(String, Option<String>), String> {
    if text.contains('@') {
        return snapshot_name::existing(text).map(|found| (found.volume, Some(found.name)));
    }
    Ok((parse::existing(text)?, None))
}

/// What the writing thread has written.
struct Written {
    file: File,
    length: u64,
    data_bytes: u64,
    checksum: ContentChecksum,
}

pub(crate) async fn export(context: &Context, args: ExportArgs) -> Result<(), Failure> {
    let ((volume, snapshot), path) = (&args.source, args.file.as_path());
    let label = snapshot.as_ref().map_or_else(
        || format!("volume {volume}"),
        |name| format!("snapshot {volume}@{name}"),
    );
    let by_extension = || FormatArg::from_str(path.extension()?.to_str()?, true).ok();
    let format = args
        .format
        .or_else(by_extension)
        .map_or(Format::Raw, Format::from);
    let is_stream = Sink::is_stream(path);
    if !is_stream {
        ImageFile::check(path, args.force)?;
    } else if format != Format::Raw {
        let title = format!("cannot write a {} image to a pipe or a device", format.name());
        return Err(Failure::new(Exit::Usage, title).help("name a file, or use --format raw"));
    }
    if format != Format::Raw {
        qemu_img::check_installed().await?;
    }
    warn_of_extension(path, format);
    let key_file = args.key_file.as_deref().map(KeyFile::read).transpose()?;
    let session = Session::new(context, format!("export of {label}"));
    let request = ExportRequest::new(session.id.clone(), volume.clone(), snapshot.clone());
    if key_file.is_none() && !args.raw && context.client.volume(volume).await?.encrypted {
        return Err(Failure::new(Exit::Usage, format!("volume {volume} is encrypted"))
            .help("pass --key-file to decrypt it, or --raw to export the ciphertext"));
    }
    context
        .preview(vec![calls::start_export(&request).dry_run()])
        .await?;
    let stream = is_stream.then(|| Sink::stream(path, args.force)).transpose()?;
    let work = async {
        let (image, sink) = match stream {
            Some(sink) => (None, sink),
            None => create_file(path, format, args.force).map(|(image, sink)| (Some(image), sink))?,
        };
        let transfer = session
            .retry(async || session.client.send(calls::start_export(&request)).await)
            .await?;
        let cipher = cipher(&transfer, key_file.as_ref())?;
        let mut transfer = session
            .wait_for(TransferState::Open, "taking the snapshot")
            .await?;
        if !transfer.reason.is_empty() {
            note(&format!("warning: the snapshot was {}", transfer.reason));
        }
        // Ciphertext can be decrypted only in whole sectors.
        transfer
            .image_bytes
            .take_if(|_| transfer.wrapped_key.is_some() && cipher.is_none());
        let needed = transfer.image_bytes.unwrap_or(transfer.size_bytes);
        if let Some(capacity) = sink.capacity.filter(|capacity| *capacity < needed) {
            let title = format!(
                "{} has {capacity} bytes, but {label} needs {needed}",
                path.display()
            );
            return Err(Failure::new(Exit::Usage, title).help("export to a larger device, or to a file"));
        }
        let (written, unverified) = download(&session, &transfer, (sink, path), cipher).await?;
        if let Some(image) = image {
            if format != Format::Raw {
                session.report(0, 0, "converting");
                qemu_img::from_raw(written.file, format, image.temporary(), path).await?;
            }
            image.commit()?;
        }
        Ok(Summary {
            name: transfer.volume,
            file: path.display().to_string(),
            sector_size: transfer.sector_size,
            size_bytes: transfer.size_bytes,
            image_bytes: written.length,
            data_bytes: written.data_bytes,
            checksum: written.checksum.to_hex(),
            unverified,
        })
    };
    let done = session.run(work).await?;
    if done.unverified {
        note(&format!("warning: the image has {}", output::UNVERIFIED_DATA));
    }
    let text = format!(
        "{label} exported to {}: {} with {} of data and {}-byte sectors\nverified checksum: {}\n",
        if super::is_pipe(path) {
            "standard output"
        } else {
            &done.file
        },
        size::format(done.image_bytes),
        size::format(done.data_bytes),
        done.sector_size,
        done.checksum
    );
    if !is_stream {
        return context.out.object(&done, |_| text);
    }
    // Standard output may be the image, also under a name such as /dev/stdout.
    match context.out.format {
        output::Format::Json | output::Format::Yaml => stderr::report(context.out.format, &done),
        output::Format::Table | output::Format::Name => text.lines().for_each(note),
    }
    Ok(())
}

/// Creates the image under a temporary name, and the sink for its raw data.
fn create_file(path: &Path, format: Format, overwrite: bool) -> Result<(ImageFile, Sink), Failure> {
    let (image, mut file) = ImageFile::create(path, 0, overwrite)?;
    if format != Format::Raw {
        file = scratch_file(&Path::new(".").join(path).with_file_name(""))?;
    }
    Ok((image, Sink::sparse(file)))
}

/// Also returns whether some of the data is unverified.
async fn download(
    session: &Session<'_>,
    transfer: &Transfer,
    (sink, path): (Sink, &Path),
    cipher: Option<Cipher>,
) -> Result<(Written, bool), Failure> {
    let (sender, chunks) = mpsc::channel(1);
    let (path, lengths) = (
        path.to_owned(),
        (
            transfer.image_bytes.zip(transfer.image_checksum.clone()),
            transfer.size_bytes,
        ),
    );
    let writer = blocking(move || {
        write_chunks(chunks, sink, cipher.as_ref(), lengths).map_err(|error| write_failure(&path, &error))
    });
    let read = async |(offset, length)| {
        let data = session
            .retry(async || session.client.read_chunk(&session.id, offset, length).await)
            .await?;
        Ok::<_, Failure>(Chunk { offset, data })
    };
    let (volume, snapshot) = (&transfer.volume, transfer.snapshot.as_deref().unwrap_or_default());
    let mut next = Some(0);
    while let Some(from) = next {
        let page = session
            .retry(async || session.client.snapshot_blocks(volume, snapshot, None, from).await)
            .await?;
        let mut reads = stream::iter(page.parts.into_iter().flat_map(split))
            .map(&read)
            .buffered(CHUNKS_IN_FLIGHT);
        while let Some(chunk) = reads.next().await.transpose()? {
            session.report(chunk.offset, transfer.size_bytes, "receiving");
            if sender.send(Some(chunk)).await.is_err() {
                return Ok((writer.await?, false));
            }
        }
        next = page.next;
        session.report(
            next.unwrap_or(transfer.size_bytes),
            transfer.size_bytes,
            "receiving",
        );
    }
    // The extents were listed by name, so the snapshot must not have been replaced meanwhile.
    let ended = session.wait_for(TransferState::Open, "finishing").await?;
    drop(sender.send(None).await);
    Ok((writer.await?, ended.unverified))
}

/// Splits an extent into the offsets and lengths of its chunks.
fn split(part: SnapshotPart) -> impl Iterator<Item = (u64, usize)> {
    let end = part.offset + part.length;
    let length = move |offset: u64| {
        usize::try_from(end - offset)
            .unwrap_or(usize::MAX)
            .min(MAX_CHUNK_BYTES)
    };
    (part.offset..end)
        .step_by(MAX_CHUNK_BYTES)
        .map(move |offset| (offset, length(offset)))
}

/// Writes chunks until `None` arrives. Without it the image is left short, so that the reader of a pipe cannot
/// mistake a failed export for a complete one.
fn write_chunks(
    mut chunks: mpsc::Receiver<Option<Chunk>>,
    mut sink: Sink,
    cipher: Option<&Cipher>,
    (image, size): (Option<(u64, String)>, u64),
) -> std::io::Result<Written> {
    let (mut checksum, mut data_bytes) = (ContentChecksum::default(), 0);
    let mut ciphertext = ContentChecksum::default();
    while let Some(Chunk { offset, mut data }) =
        chunks.blocking_recv().ok_or(std::io::ErrorKind::Interrupted)?
    {
        data_bytes += data.len() as u64;
        if let Some(cipher) = cipher {
            if image.is_some() {
                ciphertext.update(offset, &data);
            }
            cipher.decrypt(offset, &mut data);
        }
        checksum.update(offset, &data);
        for run in data_runs(&data) {
            sink.write(offset + run.start as u64, data.get(run).unwrap_or_default())?;
        }
    }
    // A changed volume keeps its padding: a file system may have grown over it without writing there.
    let stored = cipher.map_or(&checksum, |_| &ciphertext).to_hex();
    let unchanged = image.filter(|(length, imported)| *imported == stored && sink.end <= *length);
    let length = unchanged.map_or(size, |(length, _)| length);
    Ok(Written {
        file: sink.finish(length)?,
        length,
        data_bytes,
        checksum,
    })
}
