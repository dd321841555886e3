//! The steps from a downloaded file to raw data: decompression, conversion, and the refusal of anything that would
//! give an unusable volume. A checksum cannot find that, because it covers only what was sent.

use std::path::Path;

use stor_input::disk_image::{self, FOOTER_BYTES, Format, Packing};

use super::source::Source;
use super::{blocking, qemu_img};
use crate::error::{Exit, Failure};
use crate::output::Output;

/// A decoder's window has at most 2 GiB, which `zstd --long=31` needs.
const MAX_WINDOW_LOG: u32 = 31;

/// The options of an import that say how to read its image.
#[derive(Clone, Copy)]
pub(super) struct Options {
    pub(super) format: Option<Format>,
    pub(super) allow_external_files: bool,
    pub(super) size: Option<u64>,
}

/// Opens an image as raw data. It has a length unless a size is given.
pub(super) async fn open_raw(out: &Output, path: &Path, options: Options) -> Result<Source, Failure> {
    let (path, is_verbatim) = (path.to_owned(), options.format == Some(Format::Raw));
    // Only its footer identifies such an image, and a truncated one has none.
    let file_name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .to_lowercase();
    let stem = [".gz", ".xz", ".zst"]
        .iter()
        .find_map(|suffix| file_name.strip_suffix(suffix));
    let named = disk_image::format_of_name(stem.unwrap_or(&file_name)).filter(|_| !is_verbatim);
    let expects_footer = named == Some(Format::Vhd);
    let mut source = blocking(move || Source::open(&path)).await?;
    if !is_verbatim && !disk_image::is_dmg(&source.footer) {
        source = blocking(move || decompress(source)).await?;
    }
    let mut format = options.format.unwrap_or_else(|| disk_image::format(&source.head));
    if let (Some(named), None) = (named, options.format) {
        check_name(&source, named, format)?;
    }
    check_references(&source, format, options)?;
    if !matches!(format, Format::Raw | Format::Vhd) {
        qemu_img::check_installed().await?;
    }
    if source.length.is_none() && (format != Format::Raw || options.size.is_none() || expects_footer) {
        out.remark(&format!("copying {} to a temporary file", source.name));
        source = blocking(move || source.spool()).await?;
    }
    if is_verbatim {
        return Ok(source);
    }
    match (format, disk_image::fixed_vhd_bytes(&source.footer)) {
        (Format::Raw | Format::Vhd, Some(bytes)) => {
            require_length(&source, bytes.saturating_add(FOOTER_BYTES as u64), "VHD footer")?;
            source.length = Some(bytes);
            return Ok(source);
        }
        (Format::Raw, None) if disk_image::is_dmg(&source.footer) => format = Format::Dmg,
        (Format::Raw, None) if expects_footer => return Err(truncated(&source, "it has no VHD footer")),
        (Format::Raw, None) => {
            if let Some(named) = named.filter(|named| *named != Format::Raw) {
                let (name, format) = (&source.name, named.name());
                return Err(Failure::new(Exit::Usage, format!("{name} is named like a {format} image, but has no {format} header"))
                    .detail("It may be damaged, or only one of the files of a disk.")
                    .help("import the file that describes the whole disk; if this one is a plain disk, add --format raw"));
            }
            let needed = disk_image::partitions_end(&source.head).unwrap_or(0);
            require_length(&source, needed, "partition table")?;
            return Ok(source);
        }
        _ => {}
    }
    out.remark(&format!(
        "converting the {} image to a temporary file",
        format.name()
    ));
    qemu_img::to_raw(source, format).await
}

/// Removes one layer of compression, and refuses whatever packing remains.
fn decompress(source: Source) -> Result<Source, Failure> {
    let source = match disk_image::packing(&source.head) {
        Some(Packing::Gzip) => source.decode("gzip", |input| {
            Ok(Box::new(flate2::read::MultiGzDecoder::new(input)))
        })?,
        Some(Packing::Xz) => source.decode("xz", |input| {
            let state = liblzma::stream::Stream::new_stream_decoder(
                1 << MAX_WINDOW_LOG,
                liblzma::stream::CONCATENATED,
            )?;
            Ok(Box::new(liblzma::read::XzDecoder::new_stream(input, state)))
        })?,
        Some(Packing::Zstd) => source.decode("zstd", |input| {
            let mut decoder = zstd::Decoder::new(input)?;
            decoder.window_log_max(MAX_WINDOW_LOG)?;
            Ok(Box::new(decoder))
        })?,
        Some(Packing::Other(_)) | None => source,
    };
    let what = match disk_image::packing(&source.head) {
        None => return Ok(source),
        Some(Packing::Other(what)) => what,
        Some(Packing::Gzip | Packing::Xz | Packing::Zstd) => "compressed twice",
    };
    Err(Failure::new(Exit::Usage, format!("{} is {what}", source.name))
        .help("unpack or download the disk image, or pass --format raw to import these bytes as they are"))
}

/// Refuses the header of another format than the name promises. A guest can write any header to its raw disk.
fn check_name(source: &Source, named: Format, found: Format) -> Result<(), Failure> {
    if [named, Format::Raw].contains(&found) || (named, found) == (Format::Qcow, Format::Qcow2) {
        return Ok(());
    }
    let (name, named, found) = (&source.name, named.name(), found.name());
    Err(Failure::new(
        Exit::Usage,
        format!("{name} is named like a {named} image, but has a {found} header"),
    )
    .help(format!("say which it is, with --format {found} or --format raw")))
}

fn check_references(source: &Source, format: Format, options: Options) -> Result<(), Failure> {
    let name = &source.name;
    if format == Format::Vhd && disk_image::is_differencing_vhd(&source.head) {
        return Err(Failure::new(Exit::Usage, format!("{name} is a differencing VHD"))
            .help("merge it into its parent disk, and import that"));
    }
    let reference = disk_image::external_reference(&source.head, format);
    let Some(reference) = reference.filter(|_| !options.allow_external_files) else {
        return Ok(());
    };
    Err(Failure::new(Exit::Usage, format!("{name} refers to {reference}"))
        .detail("An image can name any file or network address, whose contents would end up in the volume.")
        .help("if you trust the image, pass --allow-external-files"))
}

fn require_length(source: &Source, needed: u64, evidence: &str) -> Result<(), Failure> {
    match source.length {
        Some(length) if length < needed => Err(truncated(
            source,
            &format!("it has {length} bytes, but its {evidence} describes {needed}"),
        )),
        _ => Ok(()),
    }
}

fn truncated(source: &Source, reason: &str) -> Failure {
    Failure::failed(format!("{} is truncated: {reason}", source.name))
        .help("download or copy it again, or pass --format raw to import these bytes as they are")
}
