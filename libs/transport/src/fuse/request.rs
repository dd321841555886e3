//! Parser for FUSE requests.

use std::ops::Range;

use zerocopy::FromBytes;

use super::FuseError;
use super::wire::{self, FallocateIn, InHeader, InitIn, OpenIn, RESENT, ReadIn, SetattrIn, WriteIn, opcode};

/// The kernel's ID for a request. The reply must repeat it unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Unique(pub u64);

impl Unique {
    /// Whether the kernel has delivered this request before.
    pub fn is_resent(self) -> bool {
        self.0 & RESENT != 0
    }
}

/// A parsed FUSE request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request<'a> {
    /// Request ID for the reply.
    pub unique: Unique,
    /// ID of the node that the request refers to.
    pub node: u64,
    /// The operation and its arguments.
    pub operation: Operation<'a>,
}

/// A FUSE operation. Offsets and lengths are as the kernel sent them and are not validated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Operation<'a> {
    /// First request of a connection.
    Init {
        /// The kernel's major protocol version.
        major: u32,
        /// The kernel's minor protocol version.
        minor: u32,
        /// The kernel's maximum readahead. The reply repeats it.
        max_readahead: u32,
        /// The kernel's capability flags.
        flags: u64,
    },
    /// Look up a name in a directory.
    Lookup {
        /// The name, without the terminating NUL.
        name: &'a [u8],
    },
    /// The kernel dropped its references to nodes. Has no reply.
    Forget,
    /// Get the attributes of a node.
    GetAttr,
    /// Set the attributes of a node.
    SetAttr {
        /// Whether the request changes the mode, owner or group.
        ownership: bool,
        /// The new size.
        size: Option<u64>,
    },
    /// Open the file.
    Open {
        /// The `O_*` flags passed to `open`.
        flags: u32,
    },
    /// Open the directory.
    OpenDir,
    /// List the directory.
    ReadDir {
        /// The cookie of the last entry that was returned.
        offset: u64,
        /// Maximum size of the returned entries in bytes.
        size: u32,
    },
    /// Read from the file.
    Read {
        /// Start offset in bytes.
        offset: u64,
        /// Length in bytes.
        size: u32,
    },
    /// Write to the file.
    Write {
        /// Start offset in bytes.
        offset: u64,
        /// Position of the data in the parsed buffer.
        payload: Range<usize>,
    },
    /// Make the file durable.
    Fsync,
    /// Make the directory durable.
    FsyncDir,
    /// A descriptor of the file was closed.
    Flush,
    /// The last descriptor of an open file or directory was closed.
    Release,
    /// Allocate, zero or deallocate a range (`fallocate`).
    Fallocate {
        /// Start offset in bytes.
        offset: u64,
        /// Length in bytes.
        length: u64,
        /// The `FALLOC_FL_*` flags.
        mode: u32,
    },
    /// Get the size and free space of the file system.
    StatFs,
    /// Check access permissions.
    Access,
    /// The process that issued a request received a signal.
    Interrupt,
    /// The file system is unmounted.
    Destroy,
    /// Create, rename or remove a directory entry.
    ChangeName,
    /// Any other operation, with its opcode.
    Other(u32),
}

/// Parses the result of one `read` from `/dev/fuse`.
pub fn parse(buffer: &[u8]) -> Result<Request<'_>, FuseError> {
    let (header, body) = InHeader::read_from_prefix(buffer).map_err(|_| FuseError::Short(buffer.len()))?;
    if usize::try_from(header.len) != Ok(buffer.len()) {
        return Err(FuseError::Length {
            announced: header.len,
            read: buffer.len(),
        });
    }
    let operation = operation(header.opcode, body).ok_or(FuseError::Arguments {
        opcode: header.opcode,
    })?;
    Ok(Request {
        unique: Unique(header.unique),
        node: header.node,
        operation,
    })
}

/// Parses the arguments of an operation. Returns `None` if they are truncated.
fn operation(number: u32, body: &[u8]) -> Option<Operation<'_>> {
    Some(match number {
        opcode::INIT => init(body)?,
        opcode::LOOKUP => Operation::Lookup {
            name: body.strip_suffix(&[0])?,
        },
        opcode::FORGET | opcode::BATCH_FORGET => Operation::Forget,
        opcode::GETATTR => Operation::GetAttr,
        opcode::SETATTR => {
            let wire: SetattrIn = prefix(body)?;
            Operation::SetAttr {
                ownership: wire.valid & (wire::SET_MODE | wire::SET_UID | wire::SET_GID) != 0,
                size: (wire.valid & wire::SET_SIZE != 0).then_some(wire.size),
            }
        }
        opcode::OPEN => Operation::Open {
            flags: prefix::<OpenIn>(body)?.flags,
        },
        opcode::OPENDIR => Operation::OpenDir,
        opcode::READDIR => {
            let wire: ReadIn = prefix(body)?;
            Operation::ReadDir {
                offset: wire.offset,
                size: wire.size,
            }
        }
        opcode::READ => {
            let wire: ReadIn = prefix(body)?;
            Operation::Read {
                offset: wire.offset,
                size: wire.size,
            }
        }
        opcode::WRITE => {
            let wire: WriteIn = prefix(body)?;
            let start = size_of::<InHeader>() + size_of::<WriteIn>();
            let size = usize::try_from(wire.size).ok()?;
            (body.len() == size_of::<WriteIn>() + size).then_some(())?;
            Operation::Write {
                offset: wire.offset,
                payload: start..start + size,
            }
        }
        opcode::FSYNC => Operation::Fsync,
        opcode::FSYNCDIR => Operation::FsyncDir,
        opcode::FLUSH => Operation::Flush,
        opcode::RELEASE | opcode::RELEASEDIR => Operation::Release,
        opcode::FALLOCATE => {
            let wire: FallocateIn = prefix(body)?;
            Operation::Fallocate {
                offset: wire.offset,
                length: wire.length,
                mode: wire.mode,
            }
        }
        opcode::STATFS => Operation::StatFs,
        opcode::ACCESS => Operation::Access,
        opcode::INTERRUPT => Operation::Interrupt,
        opcode::DESTROY => Operation::Destroy,
        opcode::SYMLINK
        | opcode::MKNOD
        | opcode::MKDIR
        | opcode::UNLINK
        | opcode::RMDIR
        | opcode::RENAME
        | opcode::RENAME2
        | opcode::LINK
        | opcode::CREATE
        | opcode::TMPFILE => Operation::ChangeName,
        number => Operation::Other(number),
    })
}

fn init(body: &[u8]) -> Option<Operation<'static>> {
    let (wire, more) = InitIn::read_from_prefix(body).ok()?;
    let mut flags = u64::from(wire.flags);
    if flags & wire::init_flag::INIT_EXT != 0 {
        flags |= u64::from(prefix::<u32>(more)?) << 32;
    }
    Some(Operation::Init {
        major: wire.major,
        minor: wire.minor,
        max_readahead: wire.max_readahead,
        flags,
    })
}

fn prefix<T: FromBytes>(body: &[u8]) -> Option<T> {
    T::read_from_prefix(body).ok().map(|(wire, _)| wire)
}
