//! Device-mapper ioctls: the equivalents of `dmsetup status --noflush`, `table`, `message`, `suspend`,
//! `resume` and `reload`, without starting a process.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

const CONTROL: &str = "/dev/mapper/control";

/// Size of `struct dm_ioctl` in `include/uapi/linux/dm-ioctl.h`, followed by the offsets of the fields in
/// use. Its fields are: version (three numbers), total size, start of the data, target count, open count,
/// flags, event number, padding, device, name and UUID.
const HEADER_SIZE: usize = 312;
const DATA_SIZE_OFFSET: usize = 12;
const DATA_START_OFFSET: usize = 16;
const TARGET_COUNT_OFFSET: usize = 20;
const FLAGS_OFFSET: usize = 28;
const EVENTS_OFFSET: usize = 32;
const DEVICE_OFFSET: usize = 40;
const NAME_OFFSET: usize = 48;
const MAX_NAME_LEN: usize = 128;
/// The first ioctl version with these offsets. The kernel accepts it as long as the major version matches.
const VERSION: [u32; 3] = [4, 0, 0];

/// Response flag: the device is suspended. Request flag: suspend it instead of resuming it.
const SUSPENDED: u32 = 1 << 1;
/// Request flag: return each target's parameters instead of its status (`DM_STATUS_TABLE_FLAG`).
const TABLE: u32 = 1 << 4;
/// Response flag: the buffer was too small (`DM_BUFFER_FULL_FLAG`).
const BUFFER_FULL: u32 = 1 << 8;
/// Request flag: do not freeze a file system on the device (`DM_SKIP_LOCKFS_FLAG`).
const SKIP_LOCKFS: u32 = 1 << 10;
/// Request flag: a status query must not make a thin pool commit its metadata.
const NO_FLUSH: u32 = 1 << 11;

/// Size and field offsets of `struct dm_target_spec`: start sector, length, status, offset of the next target
/// and type. The status text follows the struct.
const TARGET_SPEC_SIZE: usize = 40;
const TARGET_LENGTH: usize = 8;
const TARGET_NEXT: usize = 20;
const TARGET_KIND: usize = 24;

/// Field offsets of `struct dm_name_list`: device number, offset of the next entry and name.
const LISTED_NEXT: usize = 8;
const LISTED_NAME: usize = 12;

/// Offset of the text in `struct dm_target_msg`, after the sector number.
const MESSAGE_OFFSET: usize = 8;

/// Initial size of the response buffer, which is enough for most responses, and its maximum size.
const INITIAL_BUFFER_SIZE: usize = 16 << 10;
const MAX_BUFFER_SIZE: usize = 64 << 20;

mod call {
    use super::HEADER_SIZE;
    nix::ioctl_readwrite_bad!(list, nix::request_code_readwrite!(0xfd, 2, HEADER_SIZE), u8);
    nix::ioctl_readwrite_bad!(suspend, nix::request_code_readwrite!(0xfd, 6, HEADER_SIZE), u8);
    nix::ioctl_readwrite_bad!(load, nix::request_code_readwrite!(0xfd, 9, HEADER_SIZE), u8);
    nix::ioctl_readwrite_bad!(status, nix::request_code_readwrite!(0xfd, 12, HEADER_SIZE), u8);
    nix::ioctl_readwrite_bad!(message, nix::request_code_readwrite!(0xfd, 14, HEADER_SIZE), u8);
}

/// One target in the table of a mapped device.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Target {
    /// The target's length in sectors.
    pub sectors: u64,
    /// The target type, such as `linear`, `thin` or `thin-pool`.
    pub kind: String,
    /// The status text. Its format depends on the target type; see the kernel's
    /// `Documentation/admin-guide/device-mapper`.
    pub status: String,
}

/// A device-mapper device.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Mapped {
    /// The device-mapper name.
    pub name: String,
    /// The kernel's device number.
    pub device: u64,
    /// The device is suspended, so all I/O on it blocks.
    pub suspended: bool,
    /// The targets of the device's table. It can be empty while the table is being changed.
    pub targets: Vec<Target>,
}

/// The status of one mapped device.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Status {
    /// The number of events that its targets have raised.
    pub(crate) events: u32,
    pub(crate) targets: Vec<Target>,
}

/// Returns the status of the mapped device with this device number.
pub(crate) fn status(device: u64) -> io::Result<Status> {
    let response = query(&File::open(CONTROL)?, "", |control, buffer| {
        put(buffer, DEVICE_OFFSET, &device.to_ne_bytes());
        // SAFETY: as in `all`.
        unsafe { call::status(control.as_raw_fd(), buffer.as_mut_ptr()) }
    })?;
    Ok(Status {
        events: u32_at(&response, EVENTS_OFFSET),
        targets: targets(&response),
    })
}

/// Returns the table of a mapped device. [`Target::status`] holds each target's parameters.
pub fn table(name: &str) -> io::Result<Vec<Target>> {
    Ok(with_table(name)?.targets)
}

/// Returns a mapped device with its [`table`].
pub fn with_table(name: &str) -> io::Result<Mapped> {
    let response = query(&File::open(CONTROL)?, name, |control, buffer| {
        put(buffer, FLAGS_OFFSET, &(NO_FLUSH | TABLE).to_ne_bytes());
        // SAFETY: as in `all`.
        unsafe { call::status(control.as_raw_fd(), buffer.as_mut_ptr()) }
    })?;
    Ok(Mapped {
        name: name.to_owned(),
        device: u64_at(&response, DEVICE_OFFSET),
        suspended: u32_at(&response, FLAGS_OFFSET) & SUSPENDED != 0,
        targets: targets(&response),
    })
}

/// Waits for the I/O in flight on a device, and blocks further I/O until [`resume`]. The device stays
/// suspended if this process exits.
pub fn suspend(name: &str) -> io::Result<()> {
    suspend_or_resume(name, SUSPENDED)
}

/// Resumes a suspended device.
pub fn resume(name: &str) -> io::Result<()> {
    suspend_or_resume(name, 0)
}

fn suspend_or_resume(name: &str, flags: u32) -> io::Result<()> {
    let control = File::open(CONTROL)?;
    let mut buffer = request_buffer(name, HEADER_SIZE)?;
    put(&mut buffer, FLAGS_OFFSET, &(flags | SKIP_LOCKFS).to_ne_bytes());
    // SAFETY: as in `all`.
    unsafe { call::suspend(control.as_raw_fd(), buffer.as_mut_ptr()) }?;
    Ok(())
}

/// Replaces the table of a device with one target, whose [`Target::status`] holds its parameters. The old
/// table has released its resources on return.
pub fn replace_table(name: &str, target: &Target) -> io::Result<()> {
    let control = File::open(CONTROL)?;
    let parameters = HEADER_SIZE + TARGET_SPEC_SIZE;
    let mut buffer = request_buffer(name, parameters + target.status.len() + 1)?;
    put(&mut buffer, TARGET_COUNT_OFFSET, &1_u32.to_ne_bytes());
    put(
        &mut buffer,
        HEADER_SIZE + TARGET_LENGTH,
        &target.sectors.to_ne_bytes(),
    );
    put(&mut buffer, HEADER_SIZE + TARGET_KIND, target.kind.as_bytes());
    put(&mut buffer, parameters, target.status.as_bytes());
    // SAFETY: as in `all`.
    unsafe { call::load(control.as_raw_fd(), buffer.as_mut_ptr()) }?;
    resume(name)
}

/// Returns whether an error from opening the control device means that the kernel has no device mapper.
fn is_driver_missing(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::NOENT | Errno::NODEV | Errno::NXIO))
}

/// Lists the mapped devices whose names pass `is_wanted`. The list is empty if the kernel has no device
/// mapper.
///
/// Blocks until every such device has responded. A thin pool responds only after it has finished writing its
/// metadata.
pub fn all(is_wanted: impl Fn(&str) -> bool) -> io::Result<Vec<Mapped>> {
    let control = match File::open(CONTROL) {
        // LVM leaves the file in /dev even where the kernel has no device mapper.
        Err(error) if is_driver_missing(&error) => return Ok(Vec::new()),
        other => other?,
    };
    let list = query(&control, "", |control, buffer| {
        // SAFETY: the buffer has the size stated in its header, and the kernel accesses no more than that.
        // The descriptor is open.
        unsafe { call::list(control.as_raw_fd(), buffer.as_mut_ptr()) }
    })?;
    let mut all = Vec::new();
    for (name, device) in parse_list(&list).into_iter().filter(|(name, _)| is_wanted(name)) {
        let response = query(&control, &name, |control, buffer| {
            // SAFETY: as above.
            unsafe { call::status(control.as_raw_fd(), buffer.as_mut_ptr()) }
        });
        match response {
            Ok(response) => all.push(Mapped {
                name,
                device,
                suspended: u32_at(&response, FLAGS_OFFSET) & SUSPENDED != 0,
                targets: targets(&response),
            }),
            // The device was removed after it was listed.
            Err(error) if error.raw_os_error() == Some(nix::libc::ENXIO) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(all)
}

/// Sends a message to the first target of a device, such as `create_thin 7` to a thin pool.
pub fn message(name: &str, text: &str) -> io::Result<()> {
    let control = File::open(CONTROL)?;
    let mut buffer = request_buffer(name, HEADER_SIZE + MESSAGE_OFFSET + text.len() + 1)?;
    put(&mut buffer, HEADER_SIZE + MESSAGE_OFFSET, text.as_bytes());
    // SAFETY: as in `all`.
    unsafe { call::message(control.as_raw_fd(), buffer.as_mut_ptr()) }?;
    Ok(())
}

/// Runs an ioctl, and retries with a larger buffer until the response fits.
fn query(
    control: &File,
    name: &str,
    call: impl Fn(&File, &mut Vec<u8>) -> nix::Result<i32>,
) -> io::Result<Vec<u8>> {
    let mut buffer_size = INITIAL_BUFFER_SIZE;
    loop {
        let mut buffer = request_buffer(name, buffer_size)?;
        call(control, &mut buffer)?;
        if u32_at(&buffer, FLAGS_OFFSET) & BUFFER_FULL == 0 {
            return Ok(buffer);
        }
        buffer_size *= 4;
        if buffer_size > MAX_BUFFER_SIZE {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
    }
}

fn request_buffer(name: &str, buffer_size: usize) -> io::Result<Vec<u8>> {
    if name.len() >= MAX_NAME_LEN {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut buffer = vec![0; buffer_size];
    for (number, at) in VERSION.iter().zip((0..).step_by(4)) {
        put(&mut buffer, at, &number.to_ne_bytes());
    }
    let size = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX).to_ne_bytes();
    put(&mut buffer, DATA_SIZE_OFFSET, &size(buffer_size));
    put(&mut buffer, DATA_START_OFFSET, &size(HEADER_SIZE));
    put(&mut buffer, FLAGS_OFFSET, &NO_FLUSH.to_ne_bytes());
    put(&mut buffer, NAME_OFFSET, name.as_bytes());
    Ok(buffer)
}

fn put(buffer: &mut [u8], at: usize, bytes: &[u8]) {
    let field = buffer.iter_mut().skip(at);
    field.zip(bytes).for_each(|(to, from)| *to = *from);
}

/// Returns the data that follows the header of a response.
fn body(response: &[u8]) -> &[u8] {
    response
        .get(u32_at(response, DATA_START_OFFSET) as usize..)
        .unwrap_or_default()
}

/// Parses the names and device numbers in a list response.
fn parse_list(response: &[u8]) -> Vec<(String, u64)> {
    let mut all = Vec::new();
    let mut rest = body(response);
    // An empty list consists of one entry with device number zero.
    while u64_at(rest, 0) != 0 {
        all.push((
            c_string(rest.get(LISTED_NAME..).unwrap_or_default()),
            u64_at(rest, 0),
        ));
        match u32_at(rest, LISTED_NEXT) as usize {
            0 => break,
            next => rest = rest.get(next..).unwrap_or_default(),
        }
    }
    all
}

fn targets(response: &[u8]) -> Vec<Target> {
    let body = body(response);
    let (mut all, mut at) = (Vec::new(), 0);
    for _ in 0..u32_at(response, TARGET_COUNT_OFFSET) {
        let Some(target) = body.get(at..).filter(|rest| rest.len() >= TARGET_SPEC_SIZE) else {
            break;
        };
        let kind = target.get(TARGET_KIND..TARGET_SPEC_SIZE).unwrap_or_default();
        all.push(Target {
            sectors: u64_at(target, TARGET_LENGTH),
            kind: c_string(kind),
            status: c_string(target.get(TARGET_SPEC_SIZE..).unwrap_or_default()),
        });
        // In a response, the offset of the next target is relative to the first target.
        at = u32_at(target, TARGET_NEXT) as usize;
    }
    all
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    let found = bytes.get(at..).and_then(|rest| rest.first_chunk());
    found.map_or(0, |bytes| u32::from_ne_bytes(*bytes))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    let found = bytes.get(at..).and_then(|rest| rest.first_chunk());
    found.map_or(0, |bytes| u64::from_ne_bytes(*bytes))
}

/// Decodes a NUL-terminated string.
fn c_string(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(bytes.get(..end).unwrap_or_default()).into_owned()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn device_list_is_parsed_to_its_end() {
        let mut response = request_buffer("", 1024).unwrap();
        assert_eq!(parse_list(&response), []);
        for (at, device, next, name) in [(0, 64_768_u64, 40_u32, "a-b"), (40, 64_769, 0, "a-b--c")] {
            put(&mut response, HEADER_SIZE + at, &device.to_ne_bytes());
            put(&mut response, HEADER_SIZE + at + 8, &next.to_ne_bytes());
            put(&mut response, HEADER_SIZE + at + 12, name.as_bytes());
        }
        let found = parse_list(&response);
        assert_eq!(found, [("a-b".to_owned(), 64_768), ("a-b--c".to_owned(), 64_769)]);
        // An offset beyond the buffer ends the list.
        put(&mut response, HEADER_SIZE + 8, &5000_u32.to_ne_bytes());
        assert_eq!(parse_list(&response).len(), 1);
    }

    #[test]
    fn targets_are_parsed_by_their_offsets() {
        let mut response = request_buffer("a-b", 1024).unwrap();
        assert_eq!(targets(&response), []);
        put(&mut response, TARGET_COUNT_OFFSET, &2_u32.to_ne_bytes());
        for (at, next, sectors, status_text) in [(0, 64_u32, 8_u64, "1 2/3"), (64, 128, 16, "")] {
            let at = HEADER_SIZE + at;
            put(&mut response, at + 8, &sectors.to_ne_bytes());
            put(&mut response, at + 20, &next.to_ne_bytes());
            put(&mut response, at + 24, b"thin");
            put(&mut response, at + 40, status_text.as_bytes());
        }
        let target = |sectors, status: &str| Target {
            sectors,
            kind: "thin".to_owned(),
            status: status.to_owned(),
        };
        assert_eq!(targets(&response), [target(8, "1 2/3"), target(16, "")]);
    }

    #[test]
    fn listing_works_with_or_without_a_device_mapper() {
        match all(|_| true) {
            Ok(found) => assert!(found.iter().all(|mapped| !mapped.name.is_empty())),
            // Only the owner of the control device may open it.
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{error}"),
        }
    }
}
