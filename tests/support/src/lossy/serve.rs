//! FUSE request handlers of the simulated disk.
//!
//! The kernel caches only what it must (the pages of open files, for mmap) and looks up every name and
//! attribute again. Direct I/O, hole punching and O_DSYNC reach these handlers unchanged.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fuser::{
    Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyEmpty, ReplyEntry, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext,
    SetAttr, TimeOrNow, Whence, WriteFlags,
};
use rustix::fs::OFlags;

use super::content::{BLOCK, Content};
use super::power::{Power, Powered};
use super::tree::{Directory, Kind, Tree};

/// Names and attributes are never cached, because a power loss changes them without notifying the kernel.
const CACHE_TTL: Duration = Duration::ZERO;
/// Capacity of the file system in blocks (16 GiB).
const CAPACITY: u64 = 4 << 20;
/// The O_DSYNC bit alone. The constant of that name in rustix also includes the bits of O_SYNC.
const DSYNC: i32 = 0o10000;

/// Serves one mount until the next power cycle.
#[derive(Debug)]
pub(super) struct Server(pub(super) Arc<Power>);

impl Server {
    fn with_disk<T>(
        &self,
        operation: impl FnOnce(&mut Powered<'_>) -> Result<T, rustix::io::Errno>,
    ) -> Result<T, Errno> {
        let mut powered = self.0.wait().map_err(to_fuse_errno)?;
        operation(&mut powered).map_err(to_fuse_errno)
    }

    /// Like [`Server::with_disk`], for a modifying request.
    fn change<T>(
        &self,
        operation: impl FnOnce(&mut Powered<'_>) -> Result<T, rustix::io::Errno>,
    ) -> Result<T, Errno> {
        let mut powered = self.0.wait_to_change().map_err(to_fuse_errno)?;
        operation(&mut powered).map_err(to_fuse_errno)
    }

    fn create_node(
        &self,
        parent: INodeNo,
        name: &OsStr,
        kind: Kind,
        mode: Mode,
        owner: Owner,
    ) -> Result<FileAttr, Errno> {
        self.change(|disk| {
            let node =
                disk.tree()
                    .create(parent.0, name, kind, mode.bits().into(), (owner.uid, owner.gid))?;
            attributes(disk.tree(), node)
        })
    }
}

fn to_fuse_errno(error: rustix::io::Errno) -> Errno {
    Errno::from_i32(error.raw_os_error())
}

fn attributes(tree: &Tree, number: u64) -> Result<FileAttr, rustix::io::Errno> {
    let node = tree.node(number)?;
    let (size, blocks) = match &node.kind {
        Kind::File(content) => (content.length(), content.blocks()),
        Kind::Link(target) => (target.as_os_str().len() as u64, 0),
        Kind::Directory(_) | Kind::Special(_) => (0, 0),
    };
    Ok(FileAttr {
        ino: INodeNo(number),
        size,
        blocks: blocks * (BLOCK / 512),
        atime: node.changed,
        mtime: node.changed,
        ctime: node.changed,
        crtime: node.changed,
        kind: file_type(&node.kind),
        perm: u16::try_from(node.mode & 0o7777).unwrap_or(0o600),
        nlink: if matches!(node.kind, Kind::Directory(_)) {
            2
        } else {
            1
        },
        uid: node.uid,
        gid: node.gid,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    })
}

fn file_type(kind: &Kind) -> FileType {
    match kind {
        Kind::File(_) => FileType::RegularFile,
        Kind::Directory(_) => FileType::Directory,
        Kind::Link(_) => FileType::Symlink,
        Kind::Special(kind) => *kind,
    }
}

/// Bypasses the page cache for files opened with O_DIRECT. Otherwise the kernel follows each O_DSYNC write
/// with a sync of the whole file, which makes more data durable than was requested.
fn open_flags(flags: OpenFlags) -> FopenFlags {
    if OFlags::from_bits_retain(flags.0.cast_unsigned()).contains(OFlags::DIRECT) {
        FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES
    } else {
        FopenFlags::empty()
    }
}

/// Replies with an entry or an error.
macro_rules! answer_entry {
    ($reply:expr, $result:expr) => {
        match $result {
            Ok(attributes) => $reply.entry(&CACHE_TTL, &attributes, Generation(0)),
            Err(error) => $reply.error(error),
        }
    };
}

/// Replies with success or an error.
macro_rules! answer_empty {
    ($reply:expr, $result:expr) => {
        match $result {
            Ok(()) => $reply.ok(),
            Err(error) => $reply.error(error),
        }
    };
}

impl Filesystem for Server {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.with_disk(|disk| {
            let node = disk.tree().look_up(parent.0, name)?;
            attributes(disk.tree(), node)
        });
        answer_entry!(reply, found);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.with_disk(|disk| attributes(disk.tree(), ino.0)) {
            Ok(attributes) => reply.attr(&CACHE_TTL, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let changed = self.change(|disk| {
            if let Some(size) = changes.size {
                disk.tree().file_mut(ino.0)?.set_length(size);
            }
            let node = disk.tree().node_mut(ino.0)?;
            node.mode = changes.mode.map_or(node.mode, |mode| mode.bits().into());
            node.uid = changes.uid.unwrap_or(node.uid);
            node.gid = changes.gid.unwrap_or(node.gid);
            match changes.mtime {
                Some(TimeOrNow::SpecificTime(time)) => node.changed = time,
                Some(TimeOrNow::Now) => node.changed = SystemTime::now(),
                None => {}
            }
            attributes(disk.tree(), ino.0)
        });
        match changed {
            Ok(attributes) => reply.attr(&CACHE_TTL, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn readlink(&self, _: &Request, ino: INodeNo, reply: ReplyData) {
        let target = self.with_disk(|disk| match &disk.tree().node(ino.0)?.kind {
            Kind::Link(target) => Ok(target.clone()),
            _ => Err(rustix::io::Errno::INVAL),
        });
        match target {
            Ok(target) => reply.data(target.as_os_str().as_bytes()),
            Err(error) => reply.error(error),
        }
    }

    fn mknod(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        _: u32,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let kind = match kind {
            FileType::RegularFile => Kind::File(Content::default()),
            FileType::Socket | FileType::NamedPipe => Kind::Special(kind),
            _ => return reply.error(Errno::EPERM),
        };
        answer_entry!(reply, self.create_node(parent, name, kind, mode & !umask, owner));
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let kind = Kind::Directory(Directory::default());
        answer_entry!(reply, self.create_node(parent, name, kind, mode & !umask, owner));
    }

    fn symlink(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let kind = Kind::Link(target.to_owned());
        answer_entry!(
            reply,
            self.create_node(parent, name, kind, Mode::from_bits_retain(0o777), owner)
        );
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer_empty!(
            reply,
            self.change(|disk| disk.tree().remove(parent.0, name, false))
        );
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer_empty!(
            reply,
            self.change(|disk| disk.tree().remove(parent.0, name, true))
        );
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if flags.intersects(RenameFlags::RENAME_EXCHANGE | RenameFlags::RENAME_WHITEOUT) {
            return reply.error(Errno::EINVAL);
        }
        if parent != new_parent {
            return reply.error(Errno::EXDEV);
        }
        let replace = !flags.contains(RenameFlags::RENAME_NOREPLACE);
        answer_empty!(
            reply,
            self.change(|disk| disk.tree().rename(parent.0, name, new, replace))
        );
    }

    fn open(&self, _: &Request, ino: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let opened = self.with_disk(|disk| {
            disk.tree().node_mut(ino.0)?.open += 1;
            Ok(())
        });
        match opened {
            Ok(()) => reply.opened(FileHandle(0), open_flags(flags)),
            Err(error) => reply.error(error),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let kind = Kind::File(Content::default());
        let created = self
            .create_node(parent, name, kind, mode & !umask, owner)
            .and_then(|attributes| {
                self.with_disk(|disk| {
                    disk.tree().node_mut(attributes.ino.0)?.open += 1;
                    Ok(attributes)
                })
            });
        match created {
            Ok(attributes) => {
                reply.created(
                    &CACHE_TTL,
                    &attributes,
                    Generation(0),
                    FileHandle(0),
                    open_flags(flags),
                );
            }
            Err(error) => reply.error(error),
        }
    }

    fn release(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let closed = self.with_disk(|disk| {
            let node = disk.tree().node_mut(ino.0)?;
            node.open = node.open.saturating_sub(1);
            Ok(())
        });
        answer_empty!(reply, closed);
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let read = self.with_disk(|disk| {
            let content = disk.tree().file(ino.0)?;
            if !content.is_readable(offset, size.into()) {
                return Err(rustix::io::Errno::IO);
            }
            Ok(content.read(offset, size.into()))
        });
        match read {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let durable = flags.0 & DSYNC != 0;
        let written = self.change(|disk| {
            disk.tree().file_mut(ino.0)?.write(offset, data);
            if durable {
                disk.sync_range(ino.0, offset..offset + data.len() as u64)?;
            }
            Ok(u32::try_from(data.len()).unwrap_or(u32::MAX))
        });
        match written {
            Ok(count) => reply.written(count),
            Err(error) => reply.error(error),
        }
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        answer_empty!(reply, self.change(|disk| disk.sync_file(ino.0)));
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        answer_empty!(reply, self.change(|disk| disk.sync_directory(ino.0)));
    }

    fn readdir(&self, _: &Request, ino: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let listed = self.with_disk(|disk| {
            let tree = disk.tree();
            let mut entries = vec![
                (ino.0, FileType::Directory, ".".into()),
                (ino.0, FileType::Directory, "..".into()),
            ];
            for (name, node) in tree.directory(ino.0)?.entries() {
                entries.push((node, file_type(&tree.node(node)?.kind), name.clone()));
            }
            Ok(entries)
        });
        let entries = match listed {
            Ok(entries) => entries,
            Err(error) => return reply.error(error),
        };
        for (next_offset, (node, kind, name)) in (1..)
            .zip(entries)
            .skip(usize::try_from(offset).unwrap_or(usize::MAX))
        {
            if reply.add(INodeNo(node), next_offset, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        match self.with_disk(|disk| Ok(CAPACITY.saturating_sub(disk.tree().blocks()))) {
            Ok(free) => reply.statfs(CAPACITY, free, free, 1 << 20, 1 << 20, 4096, 255, 4096),
            Err(error) => reply.error(error),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        flags: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let kind = flags & !FallocateFlags::FALLOC_FL_KEEP_SIZE;
        let is_supported = self.0.has_fallocate();
        let done = self.change(|disk| {
            if !is_supported {
                return Err(rustix::io::Errno::OPNOTSUPP);
            }
            let content = disk.tree().file_mut(ino.0)?;
            let end = offset.saturating_add(length);
            if !flags.contains(FallocateFlags::FALLOC_FL_KEEP_SIZE) && end > content.length() {
                content.set_length(end);
            }
            if kind == FallocateFlags::FALLOC_FL_PUNCH_HOLE {
                content.zero(offset..end.min(content.length()), false);
            } else if kind == FallocateFlags::FALLOC_FL_ZERO_RANGE {
                content.zero(offset..end.min(content.length()), true);
            } else if !kind.is_empty() {
                return Err(rustix::io::Errno::OPNOTSUPP);
            }
            Ok(())
        });
        answer_empty!(reply, done);
    }

    fn lseek(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let found = self.with_disk(|disk| {
            let found = disk.tree().file(ino.0)?.seek(offset, whence == Whence::Hole);
            found.ok_or(rustix::io::Errno::NXIO)
        });
        match found {
            Ok(offset) => reply.offset(offset),
            Err(error) => reply.error(error),
        }
    }
}
