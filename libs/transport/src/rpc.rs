//! The start of an ONC RPC call over TCP (RFC 5531), as far as the relay of an NFS server must read it to admit a
//! client.

/// [`parse`] never needs more bytes than this.
pub const MAX_HEAD: usize = 1024;

const LAST_FRAGMENT: u32 = 1 << 31;
const CALL: u32 = 0;
const REPLY: u32 = 1;
const RPC_VERSION: u32 = 2;
const NULL_PROCEDURE: u32 = 0;
const AUTH_NONE: u32 = 0;
const AUTH_SYS: u32 = 1;
const MAX_MACHINE_NAME: usize = 255;
/// A call of the null procedure without credentials, with its record mark.
const PING_BYTES: usize = 44;

/// The first message in the bytes from a client.
#[derive(Debug, PartialEq, Eq)]
pub enum Head<'a> {
    /// More bytes are needed.
    Incomplete,
    /// A call of the null procedure, with which a client tests a new connection.
    Ping {
        /// The length of the call.
        length: usize,
        /// Its reply.
        reply: Vec<u8>,
    },
    /// A call with `AUTH_SYS` credentials, which begin with the name of the caller's machine.
    Call(&'a [u8]),
    /// Anything else.
    Other,
}

/// Reads the start of the first message.
pub fn parse(bytes: &[u8]) -> Head<'_> {
    let word = |index: usize| Some(u32::from_be_bytes(*bytes.get(4 * index..)?.first_chunk()?));
    let head = || {
        let (mark, id, procedure, flavour) = (word(0)?, word(1)?, word(6)?, word(7)?);
        if (word(2)?, word(3)?) != (CALL, RPC_VERSION) {
            return Some(Head::Other);
        }
        // The record mark does not count itself.
        let length = (mark & !LAST_FRAGMENT) as usize + 4;
        if (procedure, flavour, length) == (NULL_PROCEDURE, AUTH_NONE, PING_BYTES)
            && mark & LAST_FRAGMENT != 0
        {
            word(10)?;
            // Accepted, without a verifier, and successful.
            let reply = [LAST_FRAGMENT + 24, id, REPLY, 0, AUTH_NONE, 0, 0]
                .map(u32::to_be_bytes)
                .concat();
            return Some(Head::Ping { length, reply });
        }
        if flavour != AUTH_SYS {
            return Some(Head::Other);
        }
        let name = 44..44 + word(10)? as usize;
        if name.len() > MAX_MACHINE_NAME || name.end > length {
            return Some(Head::Other);
        }
        bytes.get(name).map(Head::Call)
    };
    head().unwrap_or(Head::Incomplete)
}

/// The start of a call from the machine `name`.
pub fn call_from(name: &[u8]) -> Vec<u8> {
    let length = u32::try_from(name.len()).unwrap_or_default();
    let words = [
        LAST_FRAGMENT + 512,
        7,
        CALL,
        RPC_VERSION,
        100_003,
        4,
        1,
        AUTH_SYS,
        300,
        0,
        length,
    ];
    [&words.map(u32::to_be_bytes).concat(), name].concat()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn a_ping_is_answered_with_its_id() {
        let ping = [LAST_FRAGMENT + 40, 9, CALL, 2, 100_003, 4, 0, 0, 0, 0, 0]
            .map(u32::to_be_bytes)
            .concat();
        let reply = [LAST_FRAGMENT + 24, 9, 1, 0, 0, 0, 0]
            .map(u32::to_be_bytes)
            .concat();
        assert_eq!(parse(&ping), Head::Ping { length: 44, reply });
        assert_eq!(parse(&ping[..43]), Head::Incomplete);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_name_is_found_exactly_when_it_is_complete(name in prop::collection::vec(any::<u8>(), 0..256), rest: Vec<u8>) {
            let call = call_from(&name);
            for end in 0..call.len() {
                prop_assert_eq!(parse(&call[..end]), Head::Incomplete);
            }
            let whole = [call, rest].concat();
            prop_assert_eq!(parse(&whole), Head::Call(&name));
        }
    }
}
