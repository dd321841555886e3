//! Byte-level tests of FUSE requests and replies, in the layout of a little-endian 64-bit kernel.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic
)]
#![cfg(target_endian = "little")]

use proptest::prelude::*;
use stor_transport::fuse::{
    self, Action, Connection, Data, Errno, FILE_NODE, FuseError, MAX_IO, Operation, RESENT, Session, Unique,
    UnsupportedVersion, parse,
};

const SIZE: u64 = 1 << 30;
const UNIQUE: u64 = 42;
const ROOT: u64 = 1;
const RESEND: u64 = 1 << 39;
const INIT_EXT: u64 = 1 << 30;

/// Encodes a request whose arguments are 32-bit words.
fn request(opcode: u32, node: u64, arguments: &[u32], data: &[u8]) -> Vec<u8> {
    let length = u32::try_from(40 + 4 * arguments.len() + data.len()).unwrap();
    let mut bytes = [length.to_le_bytes(), opcode.to_le_bytes()].concat();
    bytes.extend(UNIQUE.to_le_bytes());
    bytes.extend(node.to_le_bytes());
    bytes.extend([0; 16]);
    bytes.extend(arguments.iter().flat_map(|argument| argument.to_le_bytes()));
    bytes.extend(data);
    bytes
}

fn connection() -> Connection {
    Connection::new(SIZE, false)
}

fn respond_with(mut connection: Connection, bytes: &[u8]) -> Action {
    connection.handle(&parse(bytes).unwrap())
}

fn respond(bytes: &[u8]) -> Action {
    respond_with(connection(), bytes)
}

/// The body of a successful reply.
fn body(response: Action) -> Vec<u8> {
    let Action::Reply(bytes) = response else {
        panic!("{response:?}")
    };
    assert_eq!(bytes[..4], u32::try_from(bytes.len()).unwrap().to_le_bytes());
    assert_eq!(bytes[4..8], [0; 4], "no error");
    assert_eq!(bytes[8..16], UNIQUE.to_le_bytes());
    bytes[16..].to_vec()
}

fn failed(errno: Errno) -> Action {
    Action::Reply(fuse::error(Unique(UNIQUE), errno).to_vec())
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap())
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap())
}

const KERNEL_FLAGS: u32 = 0xFFFF_FFFF;

#[test]
fn init_negotiates_common_features() {
    let mut connection = connection();
    // Linux 6.18: protocol 7.45 with all flags set, followed by 44 unused bytes.
    let bytes = request(26, 0, &[7, 45, 131_072, KERNEL_FLAGS, 0xFFFF_FFFF], &[0; 44]);
    let Action::Started(reply, session) = connection.handle(&parse(&bytes).unwrap()) else {
        panic!()
    };
    assert_eq!(reply.len(), 16 + 64);
    let out = &reply[16..];
    assert_eq!((u32_at(out, 0), u32_at(out, 4), u32_at(out, 8)), (7, 40, 131_072));
    assert_eq!(
        u32_at(out, 12),
        1 | 1 << 5 | 1 << 15 | 1 << 18 | 1 << 22 | 1 << 30
    );
    assert_eq!(
        out[16..20],
        [0, 1, 192, 0],
        "256 background requests, congestion threshold 192"
    );
    assert_eq!(u32_at(out, 20), MAX_IO);
    assert_eq!(out[28..30], [0, 1], "256 pages");
    assert_eq!(u32_at(out, 32), 1 << 7, "resend");
    assert_eq!(session.minor, 40);
    assert!(session.can_resend());
    assert_eq!(connection.session(), Some(session));

    let stored = serde_json::to_string(&session).unwrap();
    let resumed = Connection::resumed(SIZE, false, serde_json::from_str(&stored).unwrap());
    assert_eq!(resumed.session(), Some(session));
}

#[test]
fn init_with_older_kernels() {
    // Linux 5.4: protocol 7.31, without the upper 32 flag bits.
    let Action::Started(_, session) = respond(&request(26, 0, &[7, 31, 0, 0x03FF_FFFF], &[])) else {
        panic!()
    };
    assert_eq!(session.minor, 31);
    assert_eq!(session.flags & (RESEND | INIT_EXT), 0);
    assert!(!session.can_resend());

    let Action::Rejected(reply, rejection) = respond(&request(26, 0, &[7, 22, 0, 0], &[])) else {
        panic!()
    };
    assert_eq!(reply, fuse::error(Unique(UNIQUE), Errno::PROTO));
    assert_eq!(rejection, UnsupportedVersion { major: 7, minor: 22 });

    let newer = body(respond(&request(26, 0, &[8, 0, 0, 0], &[])));
    assert_eq!(
        (newer.len(), u32_at(&newer, 0)),
        (64, 7),
        "the kernel retries with major version 7"
    );
}

#[test]
fn init_with_truncated_flags_is_rejected() {
    let truncated = request(26, 0, &[7, 45, 0, KERNEL_FLAGS], &[]);
    assert_eq!(parse(&truncated), Err(FuseError::Arguments { opcode: 26 }));
}

#[test]
fn lookup_finds_only_the_volume_file() {
    let entry = body(respond(&request(1, ROOT, &[], b"volume\0")));
    assert_eq!(entry.len(), 128);
    assert_eq!(
        (u64_at(&entry, 0), u64_at(&entry, 40), u64_at(&entry, 48)),
        (FILE_NODE, FILE_NODE, SIZE)
    );
    assert_eq!(u32_at(&entry, 40 + 60), 0o100_600);
    assert_eq!(
        respond(&request(1, ROOT, &[], b"volumes\0")),
        failed(Errno::NOENT)
    );
    assert_eq!(
        respond(&request(1, FILE_NODE, &[], b"volume\0")),
        failed(Errno::NOENT)
    );
}

#[test]
fn getattr_reports_size_and_mode() {
    let file = body(respond(&request(3, FILE_NODE, &[0; 4], &[])));
    assert_eq!(file.len(), 104);
    assert_eq!(
        (u64_at(&file, 16), u64_at(&file, 24), u64_at(&file, 32)),
        (FILE_NODE, SIZE, SIZE / 512)
    );
    let root = body(respond(&request(3, ROOT, &[0; 4], &[])));
    assert_eq!((u64_at(&root, 16), u32_at(&root, 16 + 60)), (ROOT, 0o040_500));
    assert_eq!(respond(&request(3, 3, &[0; 4], &[])), failed(Errno::NOENT));

    let mut grown = connection();
    grown.set_size(2 * SIZE);
    assert_eq!(
        u64_at(
            &body(respond_with(grown, &request(3, FILE_NODE, &[0; 4], &[]))),
            24
        ),
        2 * SIZE
    );
    let read_only = Connection::new(SIZE, true);
    let attr = body(respond_with(read_only, &request(3, FILE_NODE, &[0; 4], &[])));
    assert_eq!(u32_at(&attr, 16 + 60), 0o100_400);
}

#[test]
fn setattr_accepts_only_timestamp_changes() {
    let set = |valid: u32, size: u32| respond(&request(4, FILE_NODE, &[valid, 0, 0, 0, size, 0], &[0; 64]));
    assert_eq!(body(set(1 << 4 | 1 << 5, 0)).len(), 104);
    assert_eq!(
        body(set(1 << 3, 1 << 30)).len(),
        104,
        "setting the current size succeeds"
    );
    for (valid, size) in [(1 << 3, 0), (1, 0), (2, 0), (4, 0)] {
        assert_eq!(set(valid, size), failed(Errno::PERM));
    }
}

#[test]
fn opens_for_direct_io() {
    let open = body(respond(&request(14, FILE_NODE, &[2, 0], &[])));
    assert_eq!(open, [&[0; 8][..], &[0x41, 0, 0, 0, 0, 0, 0, 0]].concat());
    let read_only = || Connection::new(SIZE, true);
    assert_eq!(
        respond_with(read_only(), &request(14, FILE_NODE, &[2, 0], &[])),
        failed(Errno::ROFS)
    );
    assert_eq!(
        body(respond_with(read_only(), &request(14, FILE_NODE, &[0, 0], &[]))).len(),
        16
    );
}

#[test]
fn readdir_supports_offsets_and_small_buffers() {
    let list = |offset: u32, size: u32| {
        let arguments = [0, 0, offset, 0, size, 0, 0, 0, 0, 0];
        body(respond(&request(28, ROOT, &arguments, &[])))
    };
    let listing = list(0, 4096);
    assert_eq!(listing.len(), 32 * 3);
    assert_eq!(listing[64 + 24..64 + 30], *b"volume");
    assert_eq!(
        (
            u64_at(&listing, 64),
            u64_at(&listing, 72),
            u32_at(&listing, 64 + 20)
        ),
        (FILE_NODE, 3, 8)
    );
    assert_eq!(list(0, 32), listing[..32]);
    assert_eq!(list(1, 64 + 31), listing[32..]);
    assert_eq!(list(3, 4096), [0u8; 0]);
    assert_eq!(list(0, 31), [0u8; 0]);
}

#[test]
fn statfs_reports_the_block_size_used_as_discard_granularity() {
    let statfs = body(respond(&request(17, ROOT, &[], &[])));
    assert_eq!(
        (statfs.len(), u64_at(&statfs, 0), u32_at(&statfs, 40)),
        (80, SIZE / 4096, 4096)
    );
}

fn read(offset: u64, size: u32) -> Vec<u8> {
    request(
        15,
        FILE_NODE,
        &[
            0,
            0,
            (offset & 0xFFFF_FFFF) as u32,
            (offset >> 32) as u32,
            size,
            0,
            0,
            0,
            0,
            0,
        ],
        &[],
    )
}

fn write(offset: u64, data: &[u8]) -> Vec<u8> {
    let size = u32::try_from(data.len()).unwrap();
    let offset = [(offset & 0xFFFF_FFFF) as u32, (offset >> 32) as u32];
    request(
        16,
        FILE_NODE,
        &[0, 0, offset[0], offset[1], size, 0, 0, 0, 0, 0],
        data,
    )
}

#[test]
fn reads_are_truncated_at_the_end_of_the_volume() {
    let unique = Unique(UNIQUE);
    let data = |offset, len| Action::Data(Data::Read { unique, offset, len });
    assert_eq!(respond(&read(4096, MAX_IO)), data(4096, MAX_IO));
    assert_eq!(respond(&read(SIZE - 4096, 8192)), data(SIZE - 4096, 4096));
    for (offset, size) in [(SIZE, 4096), (u64::MAX, 4096), (0, 0)] {
        assert_eq!(body(respond(&read(offset, size))), [0u8; 0]);
    }
    assert_eq!(respond(&read(0, MAX_IO + 1)), failed(Errno::INVAL));
    assert_eq!(respond(&request(15, ROOT, &[0; 10], &[])), failed(Errno::INVAL));
}

#[test]
fn writes_locate_their_payload_and_are_validated() {
    let bytes = write(8192, b"some data");
    let Action::Data(Data::Write {
        unique,
        offset,
        payload,
    }) = respond(&bytes)
    else {
        panic!()
    };
    assert_eq!((unique, offset), (Unique(UNIQUE), 8192));
    assert_eq!(bytes[payload], *b"some data");
    assert_eq!(respond(&write(SIZE - 4, b"12345")), failed(Errno::NOSPC));
    assert_eq!(respond(&write(u64::MAX, b"1")), failed(Errno::NOSPC));
    assert_eq!(
        respond(&write(0, &vec![0; MAX_IO as usize + 1])),
        failed(Errno::INVAL)
    );
    assert_eq!(
        respond_with(Connection::new(SIZE, true), &bytes),
        failed(Errno::ROFS)
    );
    let mut truncated = write(0, b"12345");
    truncated.pop();
    truncated[0] -= 1;
    assert_eq!(parse(&truncated), Err(FuseError::Arguments { opcode: 16 }));
}

#[test]
fn fallocate_discards_and_zeroes() {
    let unique = Unique(UNIQUE);
    let allocate = |offset: u64, length: u64, mode: u32| {
        let halves = |number: u64| [(number & 0xFFFF_FFFF) as u32, (number >> 32) as u32];
        let ([o1, o2], [l1, l2]) = (halves(offset), halves(length));
        request(43, FILE_NODE, &[0, 0, o1, o2, l1, l2, mode, 0], &[])
    };
    let (offset, len) = (4096, 8192);
    let discard = Action::Data(Data::Discard { unique, offset, len });
    let zero = Action::Data(Data::Zero { unique, offset, len });
    assert_eq!(respond(&allocate(4096, 8192, 3)), discard);
    assert_eq!(respond(&allocate(4096, 8192, 0x11)), zero);
    assert_eq!(respond(&allocate(4096, 8192, 0x10)), zero);
    let to_end = Action::Data(Data::Discard {
        unique,
        offset,
        len: SIZE - 4096,
    });
    assert_eq!(
        respond(&allocate(4096, u64::MAX, 3)),
        to_end,
        "truncated at the end of the volume"
    );
    assert_eq!(body(respond(&allocate(SIZE, 4096, 3))), [0u8; 0]);
    assert_eq!(respond(&allocate(4096, SIZE, 0x10)), failed(Errno::NOSPC));
    for mode in [0, 1, 2, 8, 0x20, 0x40] {
        assert_eq!(
            respond(&allocate(4096, 8192, mode)),
            failed(Errno::OPNOTSUPP),
            "{mode:#x}"
        );
    }
    let read_only = Connection::new(SIZE, true);
    assert_eq!(
        respond_with(read_only, &allocate(4096, 8192, 3)),
        failed(Errno::ROFS)
    );
}

#[test]
fn remaining_opcodes_get_the_expected_replies() {
    let flush = Action::Data(Data::Flush {
        unique: Unique(UNIQUE),
    });
    assert_eq!(respond(&request(20, FILE_NODE, &[0; 4], &[])), flush);
    for forget in [2, 42] {
        assert_eq!(respond(&request(forget, ROOT, &[1, 0], &[])), Action::NoReply);
    }
    for closed in [18, 29, 30, 38] {
        assert_eq!(body(respond(&request(closed, ROOT, &[0; 6], &[]))), [0u8; 0]);
    }
    assert_eq!(body(respond(&request(27, ROOT, &[0; 2], &[]))).len(), 16);
    for change in [6, 8, 9, 10, 11, 12, 13, 35, 45, 51] {
        assert_eq!(
            respond(&request(change, ROOT, &[], b"name\0")),
            failed(Errno::PERM)
        );
    }
    // These include FLUSH, ACCESS, GETXATTR, LISTXATTR, INTERRUPT, LSEEK, STATX and unassigned opcodes.
    for unknown in [25, 34, 22, 23, 36, 46, 52, 0, 4096, u32::MAX] {
        assert_eq!(
            respond(&request(unknown, FILE_NODE, &[0; 4], &[])),
            failed(Errno::NOSYS)
        );
    }
}

#[test]
fn reply_to_a_resent_request_echoes_its_id() {
    let mut bytes = read(0, 4096);
    bytes[8..16].copy_from_slice(&(UNIQUE | RESENT).to_le_bytes());
    let session = Session {
        minor: 40,
        flags: RESEND,
    };
    let Action::Data(Data::Read { unique, .. }) =
        respond_with(Connection::resumed(SIZE, false, session), &bytes)
    else {
        panic!()
    };
    assert!(unique.is_resent());
    assert_eq!(
        fuse::read_header(unique, 4096)[8..],
        (UNIQUE | RESENT).to_le_bytes()
    );
}

#[test]
fn encodes_replies_and_notifications() {
    let unique = Unique(UNIQUE);
    let header = |length: u8, error: i32, unique: u64| {
        [
            &[length, 0, 0, 0][..],
            &error.to_le_bytes(),
            &unique.to_le_bytes(),
        ]
        .concat()
    };
    assert_eq!(fuse::done(unique)[..], header(16, 0, UNIQUE));
    assert_eq!(fuse::error(unique, Errno::IO)[..], header(16, -5, UNIQUE));
    assert_eq!(
        fuse::written(unique, 7)[..],
        [header(24, 0, UNIQUE), vec![7, 0, 0, 0, 0, 0, 0, 0]].concat()
    );
    assert_eq!(fuse::read_header(unique, 100)[..], header(116, 0, UNIQUE));
    assert_eq!(fuse::notify_resend()[..], header(16, 7, 0));
    let changed = [
        header(40, 2, 0),
        vec![2, 0, 0, 0, 0, 0, 0, 0],
        vec![0xFF; 8],
        vec![0; 8],
    ]
    .concat();
    assert_eq!(fuse::notify_attributes()[..], changed);
    assert_eq!([0, -3, 512].map(Errno::from_raw), [Errno::IO; 3]);
    assert_eq!(Errno::from_raw(28), Errno::NOSPC);
    assert_eq!(
        fuse::mount_options(9),
        "fd=9,rootmode=40000,user_id=0,group_id=0,max_read=1048576"
    );
}

#[test]
fn inconsistent_lengths_are_rejected() {
    assert_eq!(parse(&[0; 39]), Err(FuseError::Short(39)));
    let mut bytes = request(17, ROOT, &[], &[]);
    bytes[0] = 41;
    assert_eq!(
        parse(&bytes),
        Err(FuseError::Length {
            announced: 41,
            read: 40
        })
    );
    assert_eq!(
        parse(&request(15, FILE_NODE, &[0; 9], &[])),
        Err(FuseError::Arguments { opcode: 15 })
    );
    assert_eq!(
        parse(&request(1, ROOT, &[], b"volume")),
        Err(FuseError::Arguments { opcode: 1 })
    );
}

proptest! {
    #[test]
    fn parsing_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        prop_assert!(parse(&bytes).is_err() || bytes.len() >= 40);
    }

    #[test]
    fn arbitrary_requests_stay_within_the_volume(
        opcode in 0..60u32,
        node in 0..4u64,
        body in prop::collection::vec(any::<u8>(), 0..120),
        sane in any::<bool>(),
        read_only in any::<bool>(),
    ) {
        let mut body = body;
        if sane && body.len() >= 40 {
            // Use a zero file handle, a 31-bit offset and a 16-bit size.
            body[..16].fill(0);
            body[8..12].copy_from_slice(&0x3FFF_F000u32.to_le_bytes());
            body[18..24].fill(0);
        }
        let bytes = request(opcode, node, &[], &body);
        let Ok(request) = parse(&bytes) else { return Ok(()) };
        let write = matches!(request.operation, Operation::Write { .. });
        let mut connection = Connection::new(SIZE, read_only);
        let within = |offset: u64, len: u64| len > 0 && offset.checked_add(len).is_some_and(|end| end <= SIZE);
        match connection.handle(&request) {
            Action::Data(Data::Read { offset, len, .. }) => prop_assert!(within(offset, u64::from(len))),
            Action::Data(Data::Write { offset, payload, .. }) => {
                prop_assert!(write && !read_only);
                prop_assert!(within(offset, payload.len() as u64));
                prop_assert!(bytes.get(payload).is_some());
            }
            Action::Data(Data::Discard { offset, len, .. } | Data::Zero { offset, len, .. }) => {
                prop_assert!(!read_only && within(offset, len));
            }
            Action::Data(Data::Flush { .. }) => {}
            Action::NoReply => prop_assert!(matches!(request.operation, Operation::Forget)),
            Action::Reply(reply) | Action::Started(reply, _) | Action::Rejected(reply, _) => {
                prop_assert_eq!(u32_at(&reply, 0) as usize, reply.len());
                prop_assert_eq!(u64_at(&reply, 8), UNIQUE);
                prop_assert!(u32_at(&reply, 4).cast_signed() <= 0);
            }
        }
    }
}
