//! Fuzz entries for the handshake and the requests of an NBD client, and for a server's block status.

use stor_transport::nbd::client::read_block_status;
use stor_transport::nbd::{
    Abort, Command, Export, Handshake, Negotiated, Progress, REQUEST_BYTES, Rejection, parse_request,
};

use crate::bytes::Bytes;

const SIZE: u64 = 1 << 30;
/// Generous upper limit for the reply to one option. An option is at least 16 bytes long.
const MAX_OPTION_REPLY_BYTES: usize = 2 << 10;

fn export() -> Export {
    Export::new("db1", SIZE)
}

/// Feeds the input to the handshake at once and in chunks. The chunk size must not affect the result, and the
/// handshake must not consume more bytes than it was given.
pub(crate) fn handshake(input: &[u8]) {
    let mut from = Bytes(input);
    let step = usize::from(from.byte()).max(1);
    let (result, reply) = run_handshake(from.0, usize::MAX);
    let (chunked_result, chunked_reply) = run_handshake(from.0, step);
    assert_eq!(result, chunked_result, "the result depends on the chunk size");
    assert_eq!(reply, chunked_reply, "the reply depends on the chunk size");
    assert!(
        reply.len() <= 18 + (input.len() / 16 + 1) * MAX_OPTION_REPLY_BYTES,
        "the reply is too long: {} bytes for {} bytes of input",
        reply.len(),
        input.len()
    );
}

/// Runs a handshake with chunks of `step` bytes. Returns its result and the server's output.
fn run_handshake(input: &[u8], step: usize) -> (Option<Progress>, Vec<u8>) {
    let Ok(mut handshake) = Handshake::new(&export()) else {
        panic!("cannot start a handshake for the export");
    };
    let mut out = Vec::new();
    let (mut start, mut end) = (0, 0);
    loop {
        let part = input.get(start..end).unwrap_or_default();
        match handshake.feed(part, &mut out) {
            Ok((consumed, progress)) => {
                assert!(
                    consumed <= part.len(),
                    "the handshake consumed more bytes than it was given"
                );
                start += consumed;
                match progress {
                    Progress::NeedMore => {}
                    Progress::Ready(_) | Progress::Closed(Abort::ByClient | Abort::UnknownExport) => {
                        return (Some(progress), out);
                    }
                }
            }
            Err(_) => return (None, out),
        }
        if end == input.len() {
            return (Some(Progress::NeedMore), out);
        }
        end = end.saturating_add(step).min(input.len());
    }
}

pub(crate) fn requests(input: &[u8]) {
    let mut from = Bytes(input);
    let flags = from.byte();
    let mut export = export();
    export.read_only = flags & 1 != 0;
    export.trim = flags & 2 == 0;
    export.write_zeroes = flags & 4 == 0;
    let negotiated = Negotiated {
        structured: flags & 8 != 0,
        meta_base_allocation: None,
        no_zeroes: true,
    };
    while !from.is_empty() {
        let mut bytes: [u8; REQUEST_BYTES] = from.array();
        if flags & 16 == 0 {
            let magic = 0x2560_9513_u32.to_be_bytes();
            bytes.iter_mut().zip(magic).for_each(|(to, from)| *to = from);
        }
        let Ok(request) = parse_request(&bytes) else {
            continue;
        };
        let checked: Result<(), Rejection> = request.check(&export, &negotiated);
        let end = request.offset.checked_add(request.length.into());
        let inside = end.is_some_and(|end| end <= SIZE);
        let needs_range = matches!(
            request.command,
            Command::Read { .. } | Command::Write | Command::Trim | Command::WriteZeroes { .. }
        );
        assert!(
            checked.is_err() || inside || !needs_range,
            "{request:?} is outside the volume but was accepted"
        );
        let writes = matches!(
            request.command,
            Command::Write | Command::Trim | Command::WriteZeroes { .. }
        );
        assert!(
            checked.is_err() || !writes || !export.read_only,
            "{request:?} was accepted on a read-only export"
        );
    }
}

/// An accepted reply must make progress, and report sorted extents within the part that it covers.
pub(crate) fn block_status(mut input: &[u8]) {
    let mut rest = 0..SIZE;
    if let Ok(extents) = read_block_status(&mut input, 0, &mut rest) {
        assert!((1..=SIZE).contains(&rest.start) && rest.end == SIZE);
        let bounds = extents.iter().flat_map(|extent| [extent.start, extent.end]);
        assert!(bounds.chain([rest.start]).is_sorted());
    }
}
