//! Checks that run real clients as processes, with typical arguments. `nbdinfo`, `nbdcopy`, `qemu-img`,
//! `qemu-io` and `fio` run against an NBD export on a unix socket. File systems and `fio` run against a block
//! device.
//!
//! Each check overwrites the volume, so run them sequentially. If a tool is not installed, the error names
//! its package. Every run has a timeout.

mod copy;
mod device;
mod fio;
mod info;
mod mount;
mod pattern;
mod qemu;
mod sparse;
mod tool;

use std::path::PathBuf;

pub use copy::{check_nbdcopy, check_qemu_img};
pub use device::{check_device_fio, check_discard, check_file_system, has_devices};
pub use fio::check_fio;
pub use info::{check_info, check_map, check_unknown_export};
pub use mount::unmount;
pub use pattern::write_pattern;
pub use qemu::{check_qemu_io, check_read_only};
pub use sparse::{check_holes, copy_sparse};
pub use tool::{Outcome, run, run_ok};

/// The NBD export of a volume.
#[derive(Clone, Debug)]
pub struct Export {
    /// The unix socket.
    pub socket: PathBuf,
    /// The export name. Empty for the default export.
    pub name: String,
    /// Size in bytes.
    pub size: u64,
}

impl Export {
    /// Returns the NBD URI in the form that libnbd's tools, `qemu-img` and `fio` accept.
    pub fn uri(&self) -> String {
        format!("nbd+unix:///{}?socket={}", self.name, self.socket.display())
    }
}
