//! An NBD export: one volume with its size, limits and capabilities.

/// Maximum length of an export name in bytes. The protocol allows 4096, but volume names are much shorter.
pub const MAX_EXPORT_NAME: usize = 256;

/// The maximum payload that every client assumes by default: «the maximum payload size SHOULD be at least
/// 2^25».
const DEFAULT_MAX_BLOCK: u32 = 32 << 20;

/// Largest value that `NBD_INFO_BLOCK_SIZE` allows as the minimum block size.
const LARGEST_MIN_BLOCK: u32 = 1 << 16;

/// The properties of an export that are advertised to clients.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Export {
    /// Export name. The empty name also selects this export.
    pub name: String,
    /// Human-readable description, displayed by `nbdinfo`. May be empty.
    pub description: String,
    /// Size in bytes.
    pub size: u64,
    /// Whether all modifying commands are rejected.
    pub read_only: bool,
    /// Minimum block size. Requests whose offset or length is not a multiple of it are rejected with
    /// `EINVAL`.
    pub min_block: u32,
    /// Preferred block size. Requests of at least this size need no read-modify-write.
    pub preferred_block: u32,
    /// Maximum length of a read or write in bytes.
    pub max_block: u32,
    /// Whether a flush on one connection covers the writes acknowledged on all other connections.
    pub multi_conn: bool,
    /// Whether to advertise `TRIM`.
    pub trim: bool,
    /// Whether to advertise `WRITE_ZEROES`.
    pub write_zeroes: bool,
    /// Whether to advertise fast zeroing: on request, `WRITE_ZEROES` fails immediately with `ENOTSUP` if it
    /// would be no faster than a write.
    pub fast_zero: bool,
}

/// Why an [`Export`] is invalid.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ExportError {
    /// The name is longer than [`MAX_EXPORT_NAME`].
    #[error("the export name has {0} bytes; at most {MAX_EXPORT_NAME} are allowed")]
    Name(usize),
    /// The description is too long for an option reply.
    #[error("the export description has {0} bytes; at most {MAX_EXPORT_NAME} are allowed")]
    Description(usize),
    /// The block sizes violate the protocol's constraints.
    #[error(
        "invalid block sizes (minimum {min}, preferred {preferred}, maximum {max}): the minimum must be a \
         power of two up to {LARGEST_MIN_BLOCK}, the preferred size must be a power of two of at least 512, \
         and minimum <= preferred <= maximum must hold"
    )]
    BlockSizes {
        /// The minimum block size.
        min: u32,
        /// The preferred block size.
        preferred: u32,
        /// The maximum payload size.
        max: u32,
    },
    /// The size is not a multiple of the minimum block size, so the last bytes would be inaccessible.
    #[error("the export size {size} is not a multiple of the minimum block size {min_block}")]
    Size {
        /// The export size in bytes.
        size: u64,
        /// The minimum block size.
        min_block: u32,
    },
}

impl Export {
    /// Creates a writable export with 4096-byte blocks that supports flush, FUA, trim and write zeroes.
    pub fn new(name: impl Into<String>, size: u64) -> Self {
        Self {
            name: name.into(),
            description: String::new(),
            size,
            read_only: false,
            min_block: 4096,
            preferred_block: 4096,
            max_block: DEFAULT_MAX_BLOCK,
            multi_conn: false,
            trim: true,
            write_zeroes: true,
            fast_zero: false,
        }
    }

    /// Checks that the export satisfies the protocol's constraints.
    pub fn check(&self) -> Result<(), ExportError> {
        if self.name.len() > MAX_EXPORT_NAME {
            return Err(ExportError::Name(self.name.len()));
        }
        if self.description.len() > MAX_EXPORT_NAME {
            return Err(ExportError::Description(self.description.len()));
        }
        let (min, preferred, max) = (self.min_block, self.preferred_block, self.max_block);
        let allowed = min.is_power_of_two()
            && min <= LARGEST_MIN_BLOCK
            && preferred.is_power_of_two()
            && preferred >= min.max(512)
            && max >= preferred;
        if !allowed {
            return Err(ExportError::BlockSizes { min, preferred, max });
        }
        if !self.size.is_multiple_of(u64::from(min)) {
            return Err(ExportError::Size {
                size: self.size,
                min_block: min,
            });
        }
        Ok(())
    }

    /// Whether the name that a client requested selects this export.
    pub(crate) fn matches_name(&self, name: &[u8]) -> bool {
        name.is_empty() || name == self.name.as_bytes()
    }

    /// The transmission flags of `NBD_INFO_EXPORT`. `DF` depends on `structured`, because the server «MUST
    /// leave this flag clear if structured replies have not been negotiated».
    pub(crate) fn transmission_flags(&self, structured: bool) -> u16 {
        const HAS_FLAGS: u16 = 1;
        const READ_ONLY: u16 = 1 << 1;
        const SEND_FLUSH: u16 = 1 << 2;
        const SEND_FUA: u16 = 1 << 3;
        const SEND_TRIM: u16 = 1 << 5;
        const SEND_WRITE_ZEROES: u16 = 1 << 6;
        const SEND_DF: u16 = 1 << 7;
        const CAN_MULTI_CONN: u16 = 1 << 8;
        const SEND_FAST_ZERO: u16 = 1 << 11;

        let zeroes = self.write_zeroes && !self.read_only;
        [
            (true, HAS_FLAGS | SEND_FLUSH | SEND_FUA),
            (self.read_only, READ_ONLY),
            (self.trim && !self.read_only, SEND_TRIM),
            (zeroes, SEND_WRITE_ZEROES),
            (zeroes && self.fast_zero, SEND_FAST_ZERO),
            (structured, SEND_DF),
            (self.multi_conn, CAN_MULTI_CONN),
        ]
        .into_iter()
        .filter(|(has, _)| *has)
        .fold(0, |flags, (_, flag)| flags | flag)
    }
}
