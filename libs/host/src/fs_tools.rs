//! Command lines and output of the file system tools that the satellite and the CSI driver run.

use std::fs;
use std::process::Output;

/// The smallest device that `mkfs.xfs` accepts, in bytes.
pub const MIN_XFS_BYTES: u32 = 300 << 20;

/// The features of XFS that the oldest supported kernel can mount. Every `mkfs.xfs` with newer defaults comes with this file.
const XFS_FEATURES: &str = "options=/usr/share/xfsprogs/mkfs/lts_5.15.conf";

/// Maximum number of bytes of a tool's output to include in a message.
pub const MAX_OUTPUT_BYTES: usize = 400;

/// A program that creates a file system on a new volume, regardless of the device's contents. A new volume
/// reads as zeroes, so the initial discard is skipped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mkfs {
    /// The name of the program.
    pub program: &'static str,
    /// The fixed part of [`Self::command_line`].
    pub arguments: &'static [&'static str],
    /// The distribution package that contains the program.
    pub package: &'static str,
}

impl Mkfs {
    /// Creates ext4. It reserves no blocks for root: a data volume does not hold the system's own files.
    pub const EXT4: Self = Self {
        program: "mkfs.ext4",
        arguments: &["-q", "-F", "-m", "0", "-E", "nodiscard"],
        package: "e2fsprogs",
    };

    /// Creates XFS.
    pub const XFS: Self = Self {
        program: "mkfs.xfs",
        arguments: &["-q", "-f", "-K"],
        package: "xfsprogs",
    };

    /// The arguments before the device, with the user's `options`. A volume must be mountable on every node, also on one with
    /// an older kernel. Users who choose features themselves get no others, because `mkfs.xfs` refuses a repeated setting.
    pub fn command_line<'a>(&self, options: &'a str) -> Vec<&'a str> {
        let chooses = options
            .split_whitespace()
            .any(|word| ["-c", "-i", "-m", "-n"].iter().any(|flag| word.starts_with(flag)));
        let has_file = XFS_FEATURES
            .split_once('=')
            .is_some_and(|(_, path)| fs::read_to_string(path).is_ok_and(|text| is_valid_config(&text)));
        let features = (*self == Self::XFS && has_file && !chooses).then_some(["-c", XFS_FEATURES]);
        self.arguments
            .iter()
            .copied()
            .chain(features.into_iter().flatten())
            .chain(options.split_whitespace())
            .collect()
    }

    /// Returns the program for a file system type, as `mount` names it.
    pub fn of(kind: &str) -> Option<Self> {
        match kind {
            "ext4" => Some(Self::EXT4),
            "xfs" => Some(Self::XFS),
            _ => None,
        }
    }
}

/// The file of xfsprogs 6.1.0, as in Debian 12, has a setting in the wrong section, and `mkfs.xfs` refuses it. The defaults of
/// that release need no file.
fn is_valid_config(text: &str) -> bool {
    let mut sections = text.split('[');
    !sections.any(|section| section.starts_with("metadata]") && section.contains("nrext64"))
}

/// Returns the end of a program's output, which is where it explains a failure. A usage text after the
/// explanation is left out.
pub fn output_tail(output: &Output) -> String {
    let text = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    let cause = text.split_once("Usage:").map(|(cause, _)| cause.trim());
    let cause = cause.filter(|cause| !cause.is_empty()).unwrap_or(&text);
    let text: Vec<&str> = cause.split_whitespace().collect();
    let text = text.join(" ");
    let from = text.len().saturating_sub(MAX_OUTPUT_BYTES);
    text.get(text.ceil_char_boundary(from)..)
        .unwrap_or_default()
        .to_owned()
}
