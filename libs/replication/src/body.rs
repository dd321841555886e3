//! Message payloads.

/// The payload of a message. `P` is the driver's handle for volume data (a shared buffer). The state machines
/// move and clone it but never read it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Body<P> {
    /// No payload.
    #[default]
    None,
    /// Volume data.
    Data(P),
    /// Protocol data, such as a roster or the words of a map.
    Bytes(Vec<u8>),
}

impl<P> Body<P> {
    /// Returns the protocol data, or an empty slice for the other variants.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::None | Self::Data(_) => &[],
        }
    }
}
