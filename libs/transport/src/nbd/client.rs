//! Minimal blocking NBD client, for programs that have no block device. It supports fixed newstyle negotiation
//! and one request at a time. Timeouts must be set on the stream.

use std::io::{self, Read, Write};
use std::ops::Range;

use super::reply::{BLOCK_STATUS as BLOCK_STATUS_CHUNK, STRUCTURED_REPLY_MAGIC};
use super::{BASE_ALLOCATION, ExtentState, MAX_EXTENTS};

const OPTION_MAGIC: &[u8; 8] = b"IHAVEOPT";
const GREETING: &[u8; 8] = b"NBDMAGIC";
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;
const FIXED_NEWSTYLE_NO_ZEROES: u32 = 3;
const OPTION_GO: u32 = 7;
const OPTION_STRUCTURED_REPLY: u32 = 8;
const OPTION_SET_META_CONTEXT: u32 = 10;
const REPLY_ACK: u32 = 1;
const REPLY_INFO: u32 = 3;
const INFO_EXPORT: [u8; 2] = [0, 0];
const REPLY_ERROR: u32 = 1 << 31;
/// Maximum length of an option reply in bytes.
const MAX_OPTION_REPLY_BYTES: u32 = 64 << 10;
/// Maximum number of option replies before the negotiation fails.
const MAX_OPTION_REPLIES: usize = 32;

const READ: u16 = 0;
const WRITE: u16 = 1;
const FLUSH: u16 = 3;
const TRIM: u16 = 4;
const ZEROES: u16 = 6;
const BLOCK_STATUS: u16 = 7;

/// The flag of the last chunk of a structured reply.
const CHUNK_DONE: u16 = 1;

/// Force unit access: the write is durable when the server replies.
pub const FUA: u16 = 1;
/// The zeroed range stays allocated.
pub const NO_HOLE: u16 = 2;

/// The error of a failed NBD request.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The connection was lost. The outcome of the request is unknown.
    #[error("the connection was lost: {0}")]
    Lost(#[source] io::Error),
    /// The server replied with an error.
    #[error("the server returned an error: {0}")]
    Rejected(#[source] io::Error),
}

/// A connection to one export. It is unusable after [`Failure::Lost`].
#[derive(Debug)]
pub struct Client<S> {
    stream: S,
    handle: u64,
    size: u64,
    flags: u16,
}

impl<S: Read + Write> Client<S> {
    /// Negotiates `export` on a new connection.
    pub fn negotiate(stream: S, export: &str) -> io::Result<Self> {
        Self::negotiate_with(stream, export, Vec::new())
    }

    /// Sends `options`, each with its data, before it selects the export.
    fn negotiate_with(mut stream: S, export: &str, mut options: Vec<(u32, Vec<u8>)>) -> io::Result<Self> {
        let mut greeting = [0_u8; 18];
        stream.read_exact(&mut greeting)?;
        if !greeting.starts_with(GREETING) || greeting.get(8..16) != Some(OPTION_MAGIC.as_slice()) {
            return Err(io::Error::other(
                "the server does not support newstyle NBD negotiation",
            ));
        }
        options.push((OPTION_GO, [with_length(export.as_bytes())?, vec![0, 0]].concat()));
        let mut hello = FIXED_NEWSTYLE_NO_ZEROES.to_be_bytes().to_vec();
        for (option, data) in &options {
            hello.extend_from_slice(OPTION_MAGIC);
            hello.extend(option.to_be_bytes());
            hello.extend(with_length(data)?);
        }
        stream.write_all(&hello)?;
        let (mut size, mut flags) = (0, 0);
        for _ in 0..MAX_OPTION_REPLIES {
            let magic = u64::from_be_bytes(read_array(&mut stream)?);
            let option = u32::from_be_bytes(read_array(&mut stream)?);
            let kind = u32::from_be_bytes(read_array(&mut stream)?);
            let length = u32::from_be_bytes(read_array(&mut stream)?);
            let was_sent = options.iter().any(|(sent, _)| *sent == option);
            if magic != OPTION_REPLY_MAGIC || !was_sent || length > MAX_OPTION_REPLY_BYTES {
                return Err(io::Error::other("the server sent an invalid option reply"));
            }
            let mut data = vec![0_u8; usize::try_from(length).map_err(io::Error::other)?];
            stream.read_exact(&mut data)?;
            if kind == REPLY_ACK && option == OPTION_GO {
                return Ok(Self {
                    stream,
                    handle: 0,
                    size,
                    flags,
                });
            }
            if kind == REPLY_INFO
                && let Some(info) = data.strip_prefix(&INFO_EXPORT)
                && let (Some(size_bytes), Some(flag_bytes)) =
                    (info.first_chunk(), info.get(8..).and_then(<[u8]>::first_chunk))
            {
                size = u64::from_be_bytes(*size_bytes);
                flags = u16::from_be_bytes(*flag_bytes);
            }
            if kind & REPLY_ERROR != 0 {
                let message = String::from_utf8_lossy(&data);
                return Err(io::Error::other(format!(
                    "the server rejected export {export:?}: {message}"
                )));
            }
        }
        Err(io::Error::other(
            "the server sent too many option replies without accepting the export",
        ))
    }

    /// The export's size in bytes, or 0 if the server did not report it.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// The export's transmission flags, as reported by the server.
    pub fn flags(&self) -> u16 {
        self.flags
    }

    /// Returns the stream so that another client can use it. No request may be in flight.
    pub fn into_stream(self) -> S {
        self.stream
    }

    /// The underlying stream.
    pub fn stream(&self) -> &S {
        &self.stream
    }

    /// Writes `bytes` at `offset`.
    pub fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Failure> {
        self.write_with(0, offset, bytes)
    }

    /// Writes `bytes` at `offset`, with flags such as [`FUA`].
    pub fn write_with(&mut self, flags: u16, offset: u64, bytes: &[u8]) -> Result<(), Failure> {
        self.send_with(flags, WRITE, offset, bytes.len(), bytes)
            .map_err(Failure::Lost)?;
        self.receive(&mut [])
    }

    /// Sends `WRITE_ZEROES`, which zeroes a range and allows the server to deallocate it. With `trim`, sends
    /// `TRIM`, which requests the deallocation.
    pub fn zero(&mut self, offset: u64, length: usize, trim: bool) -> Result<(), Failure> {
        let kind = if trim { TRIM } else { ZEROES };
        self.send(kind, offset, length, &[]).map_err(Failure::Lost)?;
        self.receive(&mut [])
    }

    /// Writes zeroes, with flags such as [`NO_HOLE`].
    pub fn zero_with(&mut self, flags: u16, offset: u64, length: usize) -> Result<(), Failure> {
        self.send_with(flags, ZEROES, offset, length, &[])
            .map_err(Failure::Lost)?;
        self.receive(&mut [])
    }

    /// Fills `bytes` with the data at `offset`.
    pub fn read(&mut self, offset: u64, bytes: &mut [u8]) -> Result<(), Failure> {
        self.send_read(offset, bytes.len()).map_err(Failure::Lost)?;
        self.receive(bytes)
    }

    /// Makes all completed writes durable.
    pub fn flush(&mut self) -> Result<(), Failure> {
        self.send(FLUSH, 0, 0, &[]).map_err(Failure::Lost)?;
        self.receive(&mut [])
    }

    /// Sends a read request. Call [`Client::receive`] to wait for the reply.
    pub fn send_read(&mut self, offset: u64, length: usize) -> io::Result<()> {
        self.send(READ, offset, length, &[])
    }

    /// Sends a write request. Call [`Client::receive`] to wait for the reply.
    pub fn send_write(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.send(WRITE, offset, bytes.len(), bytes)
    }

    fn send(&mut self, kind: u16, offset: u64, length: usize, out: &[u8]) -> io::Result<()> {
        self.send_with(0, kind, offset, length, out)
    }

    fn send_with(&mut self, flags: u16, kind: u16, offset: u64, length: usize, out: &[u8]) -> io::Result<()> {
        self.handle += 1;
        let mut request = Vec::with_capacity(28 + out.len());
        request.extend_from_slice(&REQUEST_MAGIC.to_be_bytes());
        request.extend_from_slice(&flags.to_be_bytes());
        request.extend_from_slice(&kind.to_be_bytes());
        request.extend_from_slice(&self.handle.to_be_bytes());
        request.extend_from_slice(&offset.to_be_bytes());
        request.extend_from_slice(&u32::try_from(length).map_err(io::Error::other)?.to_be_bytes());
        request.extend_from_slice(out);
        self.stream.write_all(&request)
    }

    /// Waits for the reply to the last request. `into` receives the data of a read.
    pub fn receive(&mut self, into: &mut [u8]) -> Result<(), Failure> {
        let (error, handle) = self.read_reply_header().map_err(Failure::Lost)?;
        if handle != self.handle {
            let error = io::Error::other("the reply's handle does not match the request");
            return Err(Failure::Lost(error));
        }
        if error != 0 {
            let number = i32::try_from(error).unwrap_or(i32::MAX);
            return Err(Failure::Rejected(io::Error::from_raw_os_error(number)));
        }
        self.stream.read_exact(into).map_err(Failure::Lost)
    }

    /// Reads the header of a simple reply and returns its error code and handle.
    fn read_reply_header(&mut self) -> io::Result<(u32, u64)> {
        if u32::from_be_bytes(read_array(&mut self.stream)?) != REPLY_MAGIC {
            return Err(io::Error::other("the server's reply has an invalid magic number"));
        }
        let error = u32::from_be_bytes(read_array(&mut self.stream)?);
        Ok((error, u64::from_be_bytes(read_array(&mut self.stream)?)))
    }
}

/// A connection that only queries which ranges hold data. That needs structured replies, with which a [`Client`]
/// could not read. It is unusable after an error.
#[derive(Debug)]
pub struct AllocationClient<S>(Client<S>);

impl<S: Read + Write> AllocationClient<S> {
    /// Negotiates `export` on a new connection.
    pub fn negotiate(stream: S, export: &str) -> io::Result<Self> {
        let query = [
            with_length(export.as_bytes())?,
            1_u32.to_be_bytes().to_vec(),
            with_length(BASE_ALLOCATION.as_bytes())?,
        ];
        let options = vec![
            (OPTION_STRUCTURED_REPLY, Vec::new()),
            (OPTION_SET_META_CONTEXT, query.concat()),
        ];
        Client::negotiate_with(stream, export, options).map(Self)
    }

    /// Returns the sorted parts of `range` that are not holes. The range must be shorter than 4 GiB.
    pub fn data_ranges(&mut self, mut range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        let mut found = Vec::new();
        while !range.is_empty() {
            let length = usize::try_from(range.end - range.start).map_err(io::Error::other)?;
            self.0.send(BLOCK_STATUS, range.start, length, &[])?;
            found.extend(read_block_status(&mut self.0.stream, self.0.handle, &mut range)?);
        }
        Ok(found)
    }
}

/// Reads the reply to a `BLOCK_STATUS` request for `range`, and returns the parts that are not holes. A reply covers
/// a non-empty prefix, which is removed from `range`.
pub fn read_block_status(
    mut stream: &mut dyn Read,
    handle: u64,
    range: &mut Range<u64>,
) -> io::Result<Vec<Range<u64>>> {
    let invalid = || io::Error::other("the server did not report the block status");
    if read_array(&mut stream)? != STRUCTURED_REPLY_MAGIC.to_be_bytes()
        || read_array(&mut stream)? != CHUNK_DONE.to_be_bytes()
        || read_array(&mut stream)? != BLOCK_STATUS_CHUNK.to_be_bytes()
        || read_array(&mut stream)? != handle.to_be_bytes()
    {
        return Err(invalid());
    }
    let mut number = || read_array(&mut stream).map(u32::from_be_bytes);
    let length = usize::try_from(number()?).map_err(io::Error::other)?;
    if length % 8 != 4 || !(1..=MAX_EXTENTS).contains(&(length / 8)) {
        return Err(invalid());
    }
    // The ID of the only metadata context.
    number()?;
    let mut found = Vec::new();
    for _ in 0..length / 8 {
        let extent = range.start..range.start.saturating_add(number()?.into()).min(range.end);
        if extent.is_empty() {
            return Err(invalid());
        }
        range.start = extent.end;
        if number()? != ExtentState::Hole as u32 {
            found.push(extent);
        }
    }
    Ok(found)
}

/// Prefixes `bytes` with their length.
fn with_length(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    Ok([&length.to_be_bytes(), bytes].concat())
}

fn read_array<const N: usize>(stream: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0_u8; N];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    /// A scripted server. Its bytes are written by hand from the specification, not generated by the code
    /// under test. Returns the bytes that it received.
    fn server(mut stream: UnixStream) -> Vec<u8> {
        let mut received = Vec::new();
        stream.write_all(b"NBDMAGICIHAVEOPT\x00\x03").unwrap();
        received.extend_from_slice(&read_array::<29>(&mut stream).unwrap());
        let info =
            b"\x00\x03\xe8\x89\x04\x55\x65\xa9\0\0\0\x07\0\0\0\x03\0\0\0\x0c\0\0\0\0\0\0\0\0\x40\0\0\x01";
        let ack = b"\x00\x03\xe8\x89\x04\x55\x65\xa9\0\0\0\x07\0\0\0\x01\0\0\0\0";
        stream.write_all(info).unwrap();
        stream.write_all(ack).unwrap();
        received.extend_from_slice(&read_array::<{ 28 + 4 }>(&mut stream).unwrap());
        stream
            .write_all(b"\x67\x44\x66\x98\0\0\0\0\0\0\0\0\0\0\0\x01")
            .unwrap();
        received.extend_from_slice(&read_array::<28>(&mut stream).unwrap());
        stream
            .write_all(b"\x67\x44\x66\x98\0\0\0\0\0\0\0\0\0\0\0\x02data")
            .unwrap();
        received.extend_from_slice(&read_array::<28>(&mut stream).unwrap());
        stream
            .write_all(b"\x67\x44\x66\x98\0\0\0\x1c\0\0\0\0\0\0\0\x03")
            .unwrap();
        received
    }

    #[test]
    fn write_read_and_failed_flush_match_the_protocol() {
        let (client_end, server_end) = UnixStream::pair().unwrap();
        let thread = std::thread::spawn(move || server(server_end));
        let mut client = Client::negotiate(client_end, "db1").unwrap();
        assert_eq!((client.size(), client.flags()), (0x4000, 1));
        client.write(4096, b"data").unwrap();
        let mut bytes = [0_u8; 4];
        client.read(4096, &mut bytes).unwrap();
        assert_eq!(&bytes, b"data");
        match client.flush().unwrap_err() {
            Failure::Rejected(error) => assert!(error.to_string().contains("No space"), "{error}"),
            Failure::Lost(error) => panic!("{error}"),
        }
        let received = thread.join().unwrap();
        let expected: &[u8] = b"\0\0\0\x03IHAVEOPT\0\0\0\x07\0\0\0\x09\0\0\0\x03db1\0\0\
            \x25\x60\x95\x13\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\x10\0\0\0\0\x04data\
            \x25\x60\x95\x13\0\0\0\0\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\x10\0\0\0\0\x04\
            \x25\x60\x95\x13\0\0\0\x03\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\0\0\0\0\0";
        assert_eq!(received, expected);
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..Default::default()
        })]

        #[test]
        fn block_status_is_decoded_and_stays_within_the_range(
            extents in proptest::collection::vec((1..5000_u32, 0..4_u32), 1..20),
            (position, byte) in (0..200_usize, 0..=255_u8),
        ) {
            let (mut payload, mut data, mut end) = (vec![0, 0, 0, 1], Vec::new(), 512);
            for (length, state) in extents {
                payload.extend([length.to_be_bytes(), state.to_be_bytes()].concat());
                data.extend((state != 3).then_some(end..end + u64::from(length)));
                end += u64::from(length);
            }
            let mut reply = b"\x66\x8e\x33\xef\0\x01\0\x05\0\0\0\0\0\0\0\x09".to_vec();
            reply.extend(with_length(&payload).unwrap());
            let mut range = 512..end + 1;
            assert_eq!(read_block_status(&mut &*reply, 9, &mut range).unwrap(), data);
            assert_eq!(range.start, end);

            let position = position % reply.len();
            assert!(read_block_status(&mut &reply[..position], 9, &mut (512..end)).is_err());
            reply[position] = byte;
            let mut range = 512..end;
            if let Ok(found) = read_block_status(&mut &*reply, 9, &mut range) {
                assert!(range.start > 512 && found.iter().all(|part| part.end <= end));
            }
        }
    }

    #[test]
    fn non_nbd_server_is_rejected() {
        let (client_end, mut server_end) = UnixStream::pair().unwrap();
        server_end.write_all(b"HTTP/1.1 400 Bad Request\r\n").unwrap();
        assert!(
            Client::negotiate(client_end, "db1")
                .unwrap_err()
                .to_string()
                .contains("newstyle")
        );
    }
}
