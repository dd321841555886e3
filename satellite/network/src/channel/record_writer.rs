//! Division of outgoing data into TLS records.
//!
//! Headers and small payloads are gathered, and share a record. A large payload starts a record of its own, so that
//! the peer can receive it into its final buffer. It is encrypted in place unless something else refers to it, as
//! the engine does to a write that it may have to repeat.

use std::ops::Range;

use stor_device::{Buf, BufPool, Segment, Shared};

use super::frames::LARGE_PAYLOAD;
use super::records::{Envelope, HEADER_LEN, MAX_CONTENT, Records, TRAILER_LEN};
use super::tls::TlsError;

const OVERHEAD: usize = HEADER_LEN + TRAILER_LEN;
/// Maximum size of a buffer of gathered records.
const MAX_BUFFER: usize = 64 << 10;
/// Maximum content of a gathered record, chosen so that four fill a buffer.
const MAX_GATHERED: usize = MAX_BUFFER / 4 - OVERHEAD;

/// Encrypts the data of one send.
pub(super) struct RecordWriter<'a> {
    records: &'a mut Records,
    pool: &'a BufPool,
    output: &'a mut Vec<Segment>,
    /// The number of bytes that are still to be written.
    remaining: usize,
    /// The buffer for gathered records, and the content of the record that is not sealed yet.
    gathered: Option<(Buf, Range<usize>)>,
    envelopes: &'a mut Vec<Envelope>,
}

impl<'a> RecordWriter<'a> {
    /// Creates a writer for `len` bytes that appends to `output`. `envelopes` is scratch space.
    pub(super) fn new(
        records: &'a mut Records,
        len: usize,
        pool: &'a BufPool,
        output: &'a mut Vec<Segment>,
        envelopes: &'a mut Vec<Envelope>,
    ) -> Self {
        Self {
            records,
            pool,
            output,
            remaining: len,
            gathered: None,
            envelopes,
        }
    }

    pub(super) fn write(&mut self, piece: Segment) -> Result<(), TlsError> {
        match piece {
            Segment::Shared(shared, range) if range.len() >= LARGE_PAYLOAD => match shared.try_into_buf() {
                Ok(buf) => self.seal_in_place(buf, range),
                Err(shared) => {
                    self.end_record()?;
                    self.gather(shared.get(range).unwrap_or_default())
                }
            },
            small => self.gather(small.as_slice()),
        }
    }

    /// Seals what is gathered, and appends it to the output.
    pub(super) fn flush(&mut self) -> Result<(), TlsError> {
        self.end_record()?;
        if let Some((buf, content)) = self.gathered.take() {
            self.output
                .push(Segment::Shared(buf.into(), 0..content.start - HEADER_LEN));
        }
        Ok(())
    }

    fn gather(&mut self, mut bytes: &[u8]) -> Result<(), TlsError> {
        while !bytes.is_empty() {
            let (buf, content) = self.gathered.get_or_insert_with(|| {
                let len = self.remaining.max(bytes.len());
                let size = MAX_BUFFER.min(len + len.div_ceil(MAX_GATHERED) * OVERHEAD);
                (self.pool.take(size), HEADER_LEN..HEADER_LEN)
            });
            let limit = (content.start + MAX_GATHERED).min(buf.capacity() - TRAILER_LEN);
            buf.set_len(buf.capacity());
            let (part, rest) = bytes.split_at(bytes.len().min(limit.saturating_sub(content.end)));
            if let Some(space) = buf.get_mut(content.end..content.end + part.len()) {
                space.copy_from_slice(part);
            }
            content.end += part.len();
            self.remaining = self.remaining.saturating_sub(part.len());
            bytes = rest;
            if content.end >= buf.capacity() - TRAILER_LEN {
                self.flush()?;
            } else if content.end == limit {
                self.end_record()?;
            }
        }
        Ok(())
    }

    fn end_record(&mut self) -> Result<(), TlsError> {
        let Some((buf, content)) = self.gathered.as_mut().filter(|(_, content)| !content.is_empty()) else {
            return Ok(());
        };
        let end = content.end + TRAILER_LEN;
        let record = buf.get_mut(content.start - HEADER_LEN..end).unwrap_or_default();
        let inner = record
            .get_mut(HEADER_LEN..=HEADER_LEN + content.len())
            .unwrap_or_default();
        let Envelope { header, trailer } = self.records.seal(inner)?;
        if let Some(space) = record.first_chunk_mut() {
            *space = header;
        }
        if let Some(space) = record.last_chunk_mut() {
            *space = trailer;
        }
        *content = end + HEADER_LEN..end + HEADER_LEN;
        Ok(())
    }

    /// Each record borrows the byte after it for its content type. The last byte is therefore gathered.
    fn seal_in_place(&mut self, mut buf: Buf, range: Range<usize>) -> Result<(), TlsError> {
        self.flush()?;
        let last = range.end - 1;
        let contents = (range.start..last).step_by(MAX_CONTENT);
        let contents = contents.map(|start| start..last.min(start + MAX_CONTENT));
        self.envelopes.clear();
        for content in contents.clone() {
            let inner = buf.get_mut(content.start..=content.end).unwrap_or_default();
            self.envelopes.push(self.records.seal(inner)?);
        }
        let shared = Shared::from(buf);
        for (content, envelope) in contents.zip(self.envelopes.drain(..)) {
            Segment::append(self.output, &envelope.header);
            self.output.push(Segment::Shared(shared.clone(), content));
            Segment::append(self.output, &envelope.trailer);
        }
        self.remaining = self.remaining.saturating_sub(last - range.start);
        self.gather(shared.get(last..range.end).unwrap_or_default())
    }
}
