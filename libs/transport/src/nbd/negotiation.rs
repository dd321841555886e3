//! Handshake options: their numbers, payloads and replies.
//!
//! The `handshake` module handles ordering and state.

use super::export::Export;

/// Maximum data length in bytes of an option that is parsed. The longest legitimate option is an export name
/// with a few context queries. A longer option is skipped and rejected with `NBD_REP_ERR_TOO_BIG`.
pub const MAX_OPTION: usize = 4096;

/// Maximum data length in bytes of an option that is skipped. A longer option closes the connection.
pub const MAX_SKIPPED_OPTION: u32 = 1 << 20;

/// Name of the only supported metadata context.
pub const BASE_ALLOCATION: &str = "base:allocation";

/// The ID of `base:allocation` when it is selected. It is arbitrary, except that zero is used in list
/// replies.
const BASE_ALLOCATION_ID: ContextId = ContextId(1);

/// Id of a metadata context on one connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ContextId(pub u32);

/// The result of the negotiation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Negotiated {
    /// Whether structured replies are enabled. If so, all reads must use them.
    pub structured: bool,
    /// If set, the client may send `BLOCK_STATUS`, and replies use this context ID.
    pub meta_base_allocation: Option<ContextId>,
    /// Whether the 124 zero bytes after `EXPORT_NAME` were omitted. Irrelevant after the handshake.
    pub no_zeroes: bool,
}

/// `IHAVEOPT`.
pub(crate) const OPTION_MAGIC: u64 = 0x4948_4156_454F_5054;
const REPLY_MAGIC: u64 = 0x0003_E889_0455_65A9;

/// `NBD_OPT_*`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OptionKind {
    ExportName,
    Abort,
    List,
    StartTls,
    Info,
    Go,
    StructuredReply,
    ListMetaContext,
    SetMetaContext,
    /// `EXTENDED_HEADERS` and all other unsupported options.
    Unknown,
}

impl From<u32> for OptionKind {
    fn from(number: u32) -> Self {
        match number {
            1 => Self::ExportName,
            2 => Self::Abort,
            3 => Self::List,
            5 => Self::StartTls,
            6 => Self::Info,
            7 => Self::Go,
            8 => Self::StructuredReply,
            9 => Self::ListMetaContext,
            10 => Self::SetMetaContext,
            _ => Self::Unknown,
        }
    }
}

/// `NBD_REP_ERR_*`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OptionError {
    Unsupported,
    Policy,
    Invalid,
    Unknown,
    TooBig,
}

impl OptionError {
    fn number(self) -> u32 {
        let number = match self {
            Self::Unsupported => 1,
            Self::Policy => 2,
            Self::Invalid => 3,
            Self::Unknown => 6,
            Self::TooBig => 9,
        };
        (1 << 31) | number
    }
}

const ACK: u32 = 1;
const SERVER: u32 = 2;
const INFO: u32 = 3;
const META_CONTEXT: u32 = 4;

const INFO_EXPORT: u16 = 0;
const INFO_NAME: u16 = 1;
const INFO_DESCRIPTION: u16 = 2;
const INFO_BLOCK_SIZE: u16 = 3;

/// Encoder for the replies to one option.
pub(crate) struct Replies<'a> {
    pub(crate) option: u32,
    pub(crate) out: &'a mut Vec<u8>,
}

impl Replies<'_> {
    fn reply(&mut self, kind: u32, parts: &[&[u8]]) {
        // The length fits: names are validated and messages are short literals.
        let length: usize = parts.iter().map(|part| part.len()).sum();
        self.out.extend(REPLY_MAGIC.to_be_bytes());
        self.out.extend(self.option.to_be_bytes());
        self.out.extend(kind.to_be_bytes());
        self.out
            .extend(u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
        for part in parts {
            self.out.extend_from_slice(part);
        }
    }

    /// Appends the final success reply.
    pub(crate) fn ack(&mut self) {
        self.reply(ACK, &[]);
    }

    /// Appends an error reply with a human-readable message.
    pub(crate) fn error(&mut self, error: OptionError, message: &str) {
        self.reply(error.number(), &[message.as_bytes()]);
    }

    /// Appends one entry of the export list.
    pub(crate) fn server(&mut self, export: &Export) {
        let length = u32::try_from(export.name.len()).unwrap_or(u32::MAX);
        self.reply(
            SERVER,
            &[
                &length.to_be_bytes(),
                export.name.as_bytes(),
                export.description.as_bytes(),
            ],
        );
    }

    /// Appends the `base:allocation` context, with its ID if it was selected and with zero in a list.
    pub(crate) fn base_allocation(&mut self, id: Option<ContextId>) {
        let id = id.map_or(0, |id| id.0);
        self.reply(META_CONTEXT, &[&id.to_be_bytes(), BASE_ALLOCATION.as_bytes()]);
    }

    /// Appends the information replies to `INFO` or `GO`. The export's size, flags and block sizes are always
    /// sent; the name and description only on request. The protocol allows unrequested block sizes, and
    /// clients that do not need them ignore them.
    pub(crate) fn info(&mut self, export: &Export, request: &InfoRequest<'_>, structured: bool) {
        let flags = export.transmission_flags(structured);
        let size = export.size.to_be_bytes();
        self.reply(INFO, &[&INFO_EXPORT.to_be_bytes(), &size, &flags.to_be_bytes()]);
        if request.wants(INFO_NAME) {
            self.reply(INFO, &[&INFO_NAME.to_be_bytes(), export.name.as_bytes()]);
        }
        if request.wants(INFO_DESCRIPTION) && !export.description.is_empty() {
            self.reply(
                INFO,
                &[&INFO_DESCRIPTION.to_be_bytes(), export.description.as_bytes()],
            );
        }
        let sizes = [export.min_block, export.preferred_block, export.max_block].map(u32::to_be_bytes);
        self.reply(INFO, &[&INFO_BLOCK_SIZE.to_be_bytes(), sizes.as_flattened()]);
    }
}

/// The payload of `INFO` and `GO`.
pub(crate) struct InfoRequest<'a> {
    pub(crate) name: &'a [u8],
    /// The requested information types, as 16-bit big-endian numbers.
    info_types: &'a [u8],
}

impl<'a> InfoRequest<'a> {
    /// Parses the payload. Returns `None` if its lengths are inconsistent.
    pub(crate) fn parse(data: &'a [u8]) -> Option<Self> {
        let (name, rest) = split_length_prefixed(data)?;
        let (count, info_types) = rest.split_first_chunk()?;
        let count = usize::from(u16::from_be_bytes(*count));
        (info_types.len() == 2 * count).then_some(Self { name, info_types })
    }

    fn wants(&self, info: u16) -> bool {
        self.info_types
            .as_chunks::<2>()
            .0
            .iter()
            .any(|number| *number == info.to_be_bytes())
    }
}

/// The relevant parts of the payload of `LIST_META_CONTEXT` and `SET_META_CONTEXT`.
pub(crate) struct ContextRequest<'a> {
    pub(crate) name: &'a [u8],
    /// The request has no queries. `LIST_META_CONTEXT` then lists all contexts, and `SET_META_CONTEXT`
    /// selects none.
    pub(crate) is_empty: bool,
    /// Whether one of the queries is `base:allocation`.
    exact: bool,
    /// Whether one of the queries is `base:`.
    wildcard: bool,
}

impl<'a> ContextRequest<'a> {
    /// Parses the payload. Returns `None` if its lengths are inconsistent. Queries for other namespaces or
    /// names «MUST» be ignored.
    pub(crate) fn parse(data: &'a [u8]) -> Option<Self> {
        let (name, rest) = split_length_prefixed(data)?;
        let (count, mut rest) = rest.split_first_chunk()?;
        let count = u32::from_be_bytes(*count);
        let mut request = Self {
            name,
            is_empty: count == 0,
            exact: false,
            wildcard: false,
        };
        // The data length bounds the loop, because each query consumes at least four bytes.
        for _ in 0..count {
            let query;
            (query, rest) = split_length_prefixed(rest)?;
            request.exact |= query == BASE_ALLOCATION.as_bytes();
            request.wildcard |= query == b"base:";
        }
        rest.is_empty().then_some(request)
    }

    /// Whether the reply to `LIST_META_CONTEXT` includes `base:allocation`.
    pub(crate) fn lists(&self) -> bool {
        self.is_empty || self.exact || self.wildcard
    }

    /// The context that `SET_META_CONTEXT` selects. A wildcard query «MUST» select none.
    pub(crate) fn selects(&self) -> Option<ContextId> {
        self.exact.then_some(BASE_ALLOCATION_ID)
    }
}

/// Splits a length-prefixed string from `data`. Returns the string and the remaining bytes.
fn split_length_prefixed(data: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = data.split_first_chunk()?;
    rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)
}
