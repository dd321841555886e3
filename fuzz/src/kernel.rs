//! Fuzz entry for the requests that the kernel sends to a FUSE file system.

use stor_transport::fuse::{Action, Connection, Data, parse};

use crate::bytes::Bytes;

const SIZE: u64 = 1 << 30;
/// Size of a FUSE request header, in bytes.
const HEADER: usize = 40;
/// Maximum reply size. The longest reply is a directory listing; all others are much shorter.
const MAX_REPLY_BYTES: usize = 4 << 10;

pub(crate) fn requests(input: &[u8]) {
    let mut from = Bytes(input);
    let mut connection = Connection::new(SIZE, from.byte().is_multiple_of(4));
    while !from.is_empty() {
        let length = usize::from(from.byte()) + usize::from(from.byte() % 4) * 256;
        let mut request = from.take_up_to(HEADER + length).to_vec();
        if let Some(number) = request.first().copied()
            && number != 0
        {
            // Give most requests a correct length field and an opcode in the range of existing operations.
            let length = u32::try_from(request.len()).unwrap_or(0).to_le_bytes();
            request.iter_mut().zip(length).for_each(|(to, from)| *to = from);
            let code = u32::from(number % 64).to_le_bytes();
            request
                .iter_mut()
                .skip(4)
                .zip(code)
                .for_each(|(to, from)| *to = from);
        }
        let Ok(parsed) = parse(&request) else {
            continue;
        };
        match connection.handle(&parsed) {
            Action::Reply(bytes) | Action::Started(bytes, _) | Action::Rejected(bytes, _) => {
                assert!(bytes.len() >= 16, "a reply is shorter than its header");
                assert!(
                    bytes.len() <= MAX_REPLY_BYTES,
                    "a reply is too long: {} bytes",
                    bytes.len()
                );
            }
            Action::Data(data) => assert_in_bounds(&data, request.len()),
            Action::NoReply => {}
        }
    }
}

fn assert_in_bounds(data: &Data, length: usize) {
    let (offset, len) = match data {
        Data::Read { offset, len, .. } => (*offset, u64::from(*len)),
        Data::Write { offset, payload, .. } => {
            assert!(
                payload.start <= payload.end && payload.end <= length,
                "payload {payload:?} is outside a request of {length} bytes"
            );
            (*offset, payload.len() as u64)
        }
        Data::Discard { offset, len, .. } | Data::Zero { offset, len, .. } => (*offset, *len),
        Data::Flush { .. } => return,
    };
    let end = offset.checked_add(len);
    assert!(
        len > 0 && end.is_some_and(|end| end <= SIZE),
        "{data:?} is outside the volume"
    );
}
