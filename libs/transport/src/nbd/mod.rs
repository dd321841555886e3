//! NBD server protocol for one export, and a minimal [`client`].
//!
//! Source: the protocol specification, `doc/proto.md` in `NetworkBlockDevice/nbd`. Command and option names,
//! and text quoted with « », come from that document.
//!
//! A connection has two phases, handshake and transmission:
//!
//! ```text
//!  connected ──► Handshake::feed ──► Progress::Ready(Negotiated)   requests may already follow
//!                     │    ▲              │
//!                     └────┘              ▼
//!                   NeedMore         28 bytes ──► parse_request ──► Request
//!                     │                                 │              │ payload_len() bytes follow
//!                     ▼                                 ▼              ▼
//!              Closed, NbdError                     NbdError     Request::check ──► execute or reject
//! ```
//!
//! Supported: fixed newstyle with `EXPORT_NAME`, `GO`, `INFO`, `LIST`, `ABORT`, `STRUCTURED_REPLY`,
//! `LIST_META_CONTEXT` and `SET_META_CONTEXT` for `base:allocation`; `FLUSH`, `FUA`, `TRIM`, `WRITE_ZEROES`,
//! `BLOCK_STATUS`, `DF`, `CAN_MULTI_CONN`. A server has one export, which clients select by its name or by
//! the empty name.
//!
//! Not supported: oldstyle negotiation, extended headers, `CACHE`, `RESIZE` and TLS. The socket is local, so
//! a TLS request gets a policy error.
//!
//! Guarantees: the replies do not depend on how the input is split. Memory use is bounded ([`MAX_OPTION`]).
//! The stream stays synchronized after a rejected option or request.

pub mod client;
mod export;
mod handshake;
mod negotiation;
mod reply;
mod request;

pub use export::{Export, ExportError, MAX_EXPORT_NAME};
pub use handshake::{Abort, Handshake, MAX_OPTIONS, Progress};
pub use negotiation::{BASE_ALLOCATION, ContextId, MAX_OPTION, MAX_SKIPPED_OPTION, Negotiated};
pub use reply::{
    Extent, ExtentState, MAX_EXTENTS, block_status, failure, hole, none, read_data, rejection, simple,
    success,
};
pub use request::{Command, Cookie, ErrorCode, REQUEST_BYTES, Rejection, Request, parse_request};

/// A protocol violation by the peer. Send the output buffer, then close the connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NbdError {
    /// The client set unknown flags: «the server MUST close the TCP connection if it does not recognize the
    /// client's flags».
    #[error("the client sent unsupported handshake flags {0:#010x}")]
    ClientFlags(u32),
    /// An option does not begin with `IHAVEOPT`.
    #[error("invalid option magic number {0:#018x}")]
    OptionMagic(u64),
    /// Without fixed newstyle, the server cannot reject an option, so only `EXPORT_NAME` is allowed.
    #[error("the client sent option {0} without enabling fixed newstyle negotiation")]
    NotFixedNewstyle(u32),
    /// An option is far longer than any valid one, so the server does not skip it.
    #[error(
        "option {option} has a length of {length} bytes, which exceeds the limit of {MAX_SKIPPED_OPTION}"
    )]
    OptionLength {
        /// The option number.
        option: u32,
        /// The length in the option header.
        length: u32,
    },
    /// The client exceeded the maximum number of options.
    #[error("the client sent more than {MAX_OPTIONS} options without selecting an export")]
    TooManyOptions,
    /// [`Handshake::feed`] was called after it returned [`Progress::Ready`], [`Progress::Closed`] or an
    /// error.
    #[error("the handshake has already finished")]
    HandshakeFinished,
    /// A request does not begin with the request magic number, so the stream is no longer synchronized.
    #[error("invalid request magic number {0:#010x}")]
    RequestMagic(u32),
}
