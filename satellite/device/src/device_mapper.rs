//! What the kernel's device mapper says of its devices, and what is said to them: as `dmsetup status --noflush` and `dmsetup
//! message` do it, without a program that has to be started for it.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

const CONTROL: &str = "/dev/mapper/control";

/// `struct dm_ioctl` of `include/uapi/linux/dm-ioctl.h`, by its offsets: version (3 numbers), size of all, start of what is
/// behind the head, count of targets, open count, flags, event, filler, device, name, uuid.
const HEAD: usize = 312;
const SIZE: usize = 12;
const START: usize = 16;
const COUNT: usize = 20;
const FLAGS: usize = 28;
const EVENTS: usize = 32;
const DEVICE: usize = 40;
const NAME: usize = 48;
const MOST_NAME: usize = 128;
/// The first version of the call that these offsets are of; the kernel takes any of the same major version.
const VERSION: [u32; 3] = [4, 0, 0];

const SUSPENDED: u32 = 1 << 1;
/// Of the room for the answer: it was too small.
const NO_ROOM: u32 = 1 << 8;
/// To look must not cost a commit of a thin pool's metadata.
const NO_FLUSH: u32 = 1 << 11;

/// `struct dm_target_spec`: first sector, length, status, offset of the next, type; then words.
const TARGET: usize = 40;
const TARGET_LENGTH: usize = 8;
const TARGET_NEXT: usize = 20;
const TARGET_KIND: usize = 24;

/// `struct dm_name_list`: device, offset of the next, name.
const LISTED_NEXT: usize = 8;
const LISTED_NAME: usize = 12;

/// `struct dm_target_msg`: sector, text.
const MESSAGE: usize = 8;

/// Room for an answer: what most need, and the most that is tried.
const ROOM: usize = 16 << 10;
const MOST_ROOM: usize = 64 << 20;

mod call {
    use super::HEAD;
    nix::ioctl_readwrite_bad!(list, nix::request_code_readwrite!(0xfd, 2, HEAD), u8);
    nix::ioctl_readwrite_bad!(status, nix::request_code_readwrite!(0xfd, 12, HEAD), u8);
    nix::ioctl_readwrite_bad!(message, nix::request_code_readwrite!(0xfd, 14, HEAD), u8);
}

/// A part of a mapped device.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Target {
    /// How long it is.
    pub sectors: u64,
    /// `linear`, `thin`, `thin-pool` …
    pub kind: String,
    /// How it is, in words that depend on the kind: Documentation/admin-guide/device-mapper.
    pub status: String,
}

/// A mapped device.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Mapped {
    /// Its name in the device mapper.
    pub name: String,
    /// The kernel's number of it.
    pub device: u64,
    /// All I/O on it waits.
    pub suspended: bool,
    /// What it is made of; nothing while somebody is about to change that.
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
    let answer = ask(&File::open(CONTROL)?, "", |control, buffer| {
        let field = buffer.iter_mut().skip(DEVICE);
        field.zip(device.to_ne_bytes()).for_each(|(to, from)| *to = from);
        // SAFETY: as in `all`.
        unsafe { call::status(control.as_raw_fd(), buffer.as_mut_ptr()) }
    })?;
    Ok(Status {
        events: number(&answer, EVENTS),
        targets: targets(&answer),
    })
}

/// Whether a file that can't be opened stands for a driver that the kernel does not have.
fn is_none(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::NOENT | Errno::NODEV | Errno::NXIO))
}

/// Those whose names are wanted. Where there is no device mapper there are none. Blocks for as long as one of them does: a thin pool
/// answers when it has written its metadata.
pub fn all(is_wanted: impl Fn(&str) -> bool) -> io::Result<Vec<Mapped>> {
    let control = match File::open(CONTROL) {
        // LVM leaves the file in /dev even where the kernel has no device mapper.
        Err(error) if is_none(&error) => return Ok(Vec::new()),
        other => other?,
    };
    let list = ask(&control, "", |control, buffer| {
        // SAFETY: the buffer is as long as its head says, which is all that the kernel reads and writes; the descriptor is open.
        unsafe { call::list(control.as_raw_fd(), buffer.as_mut_ptr()) }
    })?;
    let mut all = Vec::new();
    for (name, device) in listed(&list).into_iter().filter(|(name, _)| is_wanted(name)) {
        let answer = ask(&control, &name, |control, buffer| {
            // SAFETY: as above.
            unsafe { call::status(control.as_raw_fd(), buffer.as_mut_ptr()) }
        });
        match answer {
            Ok(answer) => all.push(Mapped {
                name,
                device,
                suspended: number(&answer, FLAGS) & SUSPENDED != 0,
                targets: targets(&answer),
            }),
            // It went away in between.
            Err(error) if error.raw_os_error() == Some(nix::libc::ENXIO) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(all)
}

/// Says something to the target at the beginning of a device, such as `create_thin 7` to a thin pool.
pub fn message(name: &str, text: &str) -> io::Result<()> {
    let control = File::open(CONTROL)?;
    let mut buffer = question(name, HEAD + MESSAGE + text.len() + 1)?;
    let room = buffer.iter_mut().skip(HEAD + MESSAGE);
    room.zip(text.bytes()).for_each(|(to, from)| *to = from);
    // SAFETY: as in `all`.
    unsafe { call::message(control.as_raw_fd(), buffer.as_mut_ptr()) }?;
    Ok(())
}

/// Asks with as much room as the answer needs.
fn ask(
    control: &File,
    name: &str,
    call: impl Fn(&File, &mut Vec<u8>) -> nix::Result<i32>,
) -> io::Result<Vec<u8>> {
    let mut room = ROOM;
    loop {
        let mut buffer = question(name, room)?;
        call(control, &mut buffer)?;
        if number(&buffer, FLAGS) & NO_ROOM == 0 {
            return Ok(buffer);
        }
        room *= 4;
        if room > MOST_ROOM {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
    }
}

fn question(name: &str, room: usize) -> io::Result<Vec<u8>> {
    if name.len() >= MOST_NAME {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut buffer = vec![0; room];
    let mut put = |at: usize, bytes: &[u8]| {
        let to = buffer.iter_mut().skip(at);
        to.zip(bytes).for_each(|(to, from)| *to = *from);
    };
    for (number, at) in VERSION.iter().zip((0..).step_by(4)) {
        put(at, &number.to_ne_bytes());
    }
    let size = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX).to_ne_bytes();
    put(SIZE, &size(room));
    put(START, &size(HEAD));
    put(FLAGS, &NO_FLUSH.to_ne_bytes());
    put(NAME, name.as_bytes());
    Ok(buffer)
}

/// What is behind the head of an answer.
fn body(answer: &[u8]) -> &[u8] {
    answer.get(number(answer, START) as usize..).unwrap_or_default()
}

/// Names and numbers of the devices in a list.
fn listed(answer: &[u8]) -> Vec<(String, u64)> {
    let mut all = Vec::new();
    let mut rest = body(answer);
    // An empty list is one whose first has no number.
    while long(rest, 0) != 0 {
        all.push((text(rest.get(LISTED_NAME..).unwrap_or_default()), long(rest, 0)));
        match number(rest, LISTED_NEXT) as usize {
            0 => break,
            next => rest = rest.get(next..).unwrap_or_default(),
        }
    }
    all
}

fn targets(answer: &[u8]) -> Vec<Target> {
    let body = body(answer);
    let (mut all, mut at) = (Vec::new(), 0);
    for _ in 0..number(answer, COUNT) {
        let Some(target) = body.get(at..).filter(|rest| rest.len() >= TARGET) else {
            break;
        };
        let kind = target.get(TARGET_KIND..TARGET).unwrap_or_default();
        all.push(Target {
            sectors: long(target, TARGET_LENGTH),
            kind: text(kind),
            status: text(target.get(TARGET..).unwrap_or_default()),
        });
        // Of an answer it counts from the first one.
        at = number(target, TARGET_NEXT) as usize;
    }
    all
}

fn number(bytes: &[u8], at: usize) -> u32 {
    let found = bytes.get(at..).and_then(|rest| rest.first_chunk());
    found.map_or(0, |bytes| u32::from_ne_bytes(*bytes))
}

fn long(bytes: &[u8], at: usize) -> u64 {
    let found = bytes.get(at..).and_then(|rest| rest.first_chunk());
    found.map_or(0, |bytes| u64::from_ne_bytes(*bytes))
}

/// Up to the first zero.
fn text(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(bytes.get(..end).unwrap_or_default()).into_owned()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]
mod tests {
    use super::*;

    fn put(bytes: &mut [u8], at: usize, what: &[u8]) {
        bytes[at..at + what.len()].copy_from_slice(what);
    }

    #[test]
    fn a_list_is_read_to_its_end() {
        let mut answer = question("", 1024).unwrap();
        assert_eq!(listed(&answer), []);
        for (at, device, next, name) in [(0, 64_768_u64, 40_u32, "a-b"), (40, 64_769, 0, "a-b--c")] {
            put(&mut answer, HEAD + at, &device.to_ne_bytes());
            put(&mut answer, HEAD + at + 8, &next.to_ne_bytes());
            put(&mut answer, HEAD + at + 12, name.as_bytes());
        }
        let found = listed(&answer);
        assert_eq!(found, [("a-b".to_owned(), 64_768), ("a-b--c".to_owned(), 64_769)]);
        // One that leads nowhere ends it.
        put(&mut answer, HEAD + 8, &5000_u32.to_ne_bytes());
        assert_eq!(listed(&answer).len(), 1);
    }

    #[test]
    fn the_parts_of_a_device_are_read_by_their_offsets() {
        let mut answer = question("a-b", 1024).unwrap();
        assert_eq!(targets(&answer), []);
        put(&mut answer, COUNT, &2_u32.to_ne_bytes());
        for (at, next, sectors, words) in [(0, 64_u32, 8_u64, "1 2/3"), (64, 128, 16, "")] {
            let at = HEAD + at;
            put(&mut answer, at + 8, &sectors.to_ne_bytes());
            put(&mut answer, at + 20, &next.to_ne_bytes());
            put(&mut answer, at + 24, b"thin");
            put(&mut answer, at + 40, words.as_bytes());
        }
        let target = |sectors, status: &str| Target {
            sectors,
            kind: "thin".to_owned(),
            status: status.to_owned(),
        };
        assert_eq!(targets(&answer), [target(8, "1 2/3"), target(16, "")]);
    }

    #[test]
    fn a_machine_without_a_device_mapper_has_no_mapped_devices() {
        match all(|_| true) {
            Ok(found) => assert!(found.iter().all(|mapped| !mapped.name.is_empty())),
            // For its owner only.
            Err(error) => assert_eq!(error.kind(), io::ErrorKind::PermissionDenied, "{error}"),
        }
    }
}
