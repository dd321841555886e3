//! Parsing and validation of NBD requests in the transmission phase.

use zerocopy::byteorder::network_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, KnownLayout};

use super::NbdError;
use super::export::Export;
use super::negotiation::Negotiated;

/// Length of a request on the wire, without the payload of a write.
pub const REQUEST_BYTES: usize = 28;

const REQUEST_MAGIC: u32 = 0x2560_9513;

const FUA: u16 = 1;
const NO_HOLE: u16 = 1 << 1;
const DF: u16 = 1 << 2;
const REQ_ONE: u16 = 1 << 3;
const FAST_ZERO: u16 = 1 << 4;

/// The client's identifier for a request, echoed in every reply to it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Cookie(pub u64);

/// The operation that a client requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command {
    /// Read a range. With `df` (don't fragment), the data must be sent in one chunk.
    Read {
        /// At most one content chunk in the reply.
        df: bool,
    },
    /// Write; the payload follows the request.
    Write,
    /// Close the connection after all earlier requests are answered. Has no reply.
    Disconnect,
    /// Make all completed writes durable.
    Flush,
    /// Discard a range. Its data may be lost.
    Trim,
    /// Zero a range.
    WriteZeroes {
        /// Keep the range allocated.
        no_hole: bool,
        /// Fail with [`ErrorCode::NotSupported`] if zeroing would be as slow as writing.
        fast: bool,
    },
    /// Report which parts of a range are holes.
    BlockStatus {
        /// Report only one extent.
        req_one: bool,
    },
    /// Prefetch a range. The server does not advertise this command.
    Cache,
    /// An unknown command, with its number.
    Unknown(u16),
}

/// A parsed NBD request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Request {
    /// The identifier to echo in the reply.
    pub cookie: Cookie,
    /// The requested operation.
    pub command: Command,
    /// Force unit access: reply only after the written data is durable.
    pub fua: bool,
    /// Start of the range, in bytes.
    pub offset: u64,
    /// Length of the range, in bytes.
    pub length: u32,
    /// Flags that are unknown or invalid for the command. [`Request::check`] rejects them.
    pub stray_flags: u16,
}

/// The `NBD_E*` error code of a failed request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub enum ErrorCode {
    /// A write to a read-only export.
    NotPermitted = 1,
    /// The I/O on the volume failed.
    Io = 5,
    /// Out of memory. The NBD specification says that this code SHOULD NOT be used.
    NoMemory = 12,
    /// The request is invalid.
    Invalid = 22,
    /// A write past the end of the export, or no free space in the pool.
    NoSpace = 28,
    /// The read is too long for one reply.
    Overflow = 75,
    /// Fast zeroing is not possible; see [`Command::WriteZeroes`].
    NotSupported = 95,
    /// The server is shutting down.
    Shutdown = 108,
}

/// The reason why a request is rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Rejection {
    /// The error code for the client.
    pub error: ErrorCode,
    /// A human-readable message, sent only in structured replies.
    pub reason: &'static str,
}

#[derive(FromBytes, Immutable, KnownLayout)]
#[repr(C)]
struct WireRequest {
    magic: U32,
    flags: U16,
    command: U16,
    cookie: U64,
    offset: U64,
    length: U32,
}

/// Parses a request header. Only a wrong magic number is an error. Any other invalid request can still be
/// answered, and is rejected by [`Request::check`].
pub fn parse_request(bytes: &[u8; REQUEST_BYTES]) -> Result<Request, NbdError> {
    let wire: WireRequest = zerocopy::transmute!(*bytes);
    if wire.magic != REQUEST_MAGIC {
        return Err(NbdError::RequestMagic(wire.magic.get()));
    }
    let flags = wire.flags.get();
    let has = |flag: u16| flags & flag != 0;
    // The specification makes FUA "valid for all commands", even those on which it has no effect.
    let (command, own_flags) = match wire.command.get() {
        0 => (Command::Read { df: has(DF) }, DF),
        1 => (Command::Write, 0),
        2 => (Command::Disconnect, 0),
        3 => (Command::Flush, 0),
        4 => (Command::Trim, 0),
        5 => (Command::Cache, 0),
        6 => (
            Command::WriteZeroes {
                no_hole: has(NO_HOLE),
                fast: has(FAST_ZERO),
            },
            NO_HOLE | FAST_ZERO,
        ),
        7 => (
            Command::BlockStatus {
                req_one: has(REQ_ONE),
            },
            REQ_ONE,
        ),
        number => (Command::Unknown(number), 0),
    };
    Ok(Request {
        cookie: Cookie(wire.cookie.get()),
        command,
        fua: has(FUA),
        offset: wire.offset.get(),
        length: wire.length.get(),
        stray_flags: flags & !(FUA | own_flags),
    })
}

impl Request {
    /// The number of payload bytes that follow the header on the wire. A rejected write has a payload too:
    /// the caller must skip it, or close the connection if it is too large (a rejected write may announce up
    /// to 4 GiB).
    pub fn payload_len(&self) -> u32 {
        if self.command == Command::Write {
            self.length
        } else {
            0
        }
    }

    /// Validates the request against the export and the options that the client negotiated.
    pub fn check(&self, export: &Export, negotiated: &Negotiated) -> Result<(), Rejection> {
        if self.stray_flags != 0 {
            return Err(invalid("a flag is unknown or invalid for this command"));
        }
        match self.command {
            // These commands ignore the offset and length.
            Command::Disconnect | Command::Flush => Ok(()),
            Command::Read { df } => {
                if df && !negotiated.structured {
                    return Err(invalid("the DF flag requires structured replies"));
                }
                self.check_range(export, ErrorCode::Invalid)?;
                let too_long = if negotiated.structured {
                    ErrorCode::Overflow
                } else {
                    ErrorCode::Invalid
                };
                self.check_payload(export, too_long)
            }
            Command::Write => {
                check_writable(export)?;
                self.check_range(export, ErrorCode::NoSpace)?;
                self.check_payload(export, ErrorCode::Invalid)
            }
            Command::Trim => {
                check_writable(export)?;
                if !export.trim {
                    return Err(invalid("TRIM is not supported by this export"));
                }
                self.check_range(export, ErrorCode::Invalid)
            }
            Command::WriteZeroes { fast, .. } => {
                check_writable(export)?;
                if !export.write_zeroes || (fast && !export.fast_zero) {
                    return Err(invalid(
                        "WRITE_ZEROES with these flags is not supported by this export",
                    ));
                }
                self.check_range(export, ErrorCode::NoSpace)
            }
            Command::BlockStatus { .. } => {
                if negotiated.meta_base_allocation.is_none() {
                    return Err(invalid("BLOCK_STATUS requires a metadata context"));
                }
                self.check_range(export, ErrorCode::Invalid)
            }
            Command::Cache => Err(invalid("CACHE is not supported")),
            Command::Unknown(_) => Err(invalid("unknown command")),
        }
    }

    fn check_range(&self, export: &Export, beyond_end: ErrorCode) -> Result<(), Rejection> {
        if self.length == 0 {
            return Err(invalid("the length is zero"));
        }
        let end = self.offset.checked_add(u64::from(self.length));
        if end.is_none_or(|end| end > export.size) {
            return Err(Rejection {
                error: beyond_end,
                reason: "the range extends past the end of the export",
            });
        }
        let aligned = self.offset.is_multiple_of(u64::from(export.min_block))
            && self.length.is_multiple_of(export.min_block);
        if !aligned {
            return Err(invalid("the range is not aligned to the minimum block size"));
        }
        Ok(())
    }

    fn check_payload(&self, export: &Export, too_long: ErrorCode) -> Result<(), Rejection> {
        if self.length > export.max_block {
            return Err(Rejection {
                error: too_long,
                reason: "the length exceeds the maximum payload size",
            });
        }
        Ok(())
    }
}

fn check_writable(export: &Export) -> Result<(), Rejection> {
    if export.read_only {
        return Err(Rejection {
            error: ErrorCode::NotPermitted,
            reason: "the export is read-only",
        });
    }
    Ok(())
}

fn invalid(reason: &'static str) -> Rejection {
    Rejection {
        error: ErrorCode::Invalid,
        reason,
    }
}
