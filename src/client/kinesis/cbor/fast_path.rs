//! Parses records in the exact encoding that the service uses, by matching byte patterns. The general decoder, which
//! accepts every valid CBOR encoding, takes several times as long for a small record, so it is only the fallback for
//! other encodings.

use super::items::CborTimestamp;
use crate::client::kinesis::records::{RecordSpans, RecordsBuilder, Span};

/// Parses the record at `position` in `body`, and returns it with the position after it. Returns `None` if the record
/// is malformed or uses another encoding, in which case the caller falls back to the general decoder.
#[inline]
pub(super) fn parse_record(body: &[u8], position: usize) -> Option<(RecordSpans, usize)> {
    let mut input = ByteCursor { rest: body.get(position..)?, end: body.len() };
    // A map either declares its member count, or has an indefinite length and ends with a break byte.
    let members = match input.take()? {
        [0xbf] => None,
        [head @ 0xa0..=0xb7] => Some(head - 0xa0),
        _ => return None,
    };
    let (mut data, mut partition_key, mut sequence_number, mut arrived_at) = (Span::default(), None, None, None);
    let mut read = 0_u8;
    while members.map_or_else(|| !input.skip_prefix(b"\xff"), |members| read < members) {
        read = read.checked_add(1)?;
        if input.skip_prefix(b"\x64Data") {
            data = input.string(BYTES).and_then(|bytes| input.span(bytes))?;
        } else if input.skip_prefix(b"\x6cPartitionKey") {
            partition_key = Some(input.text()?);
        } else if input.skip_prefix(b"\x6eSequenceNumber") {
            sequence_number = Some(input.text()?);
        } else if input.skip_prefix(b"\x78\x1bApproximateArrivalTimestamp\xc1\x1b") {
            let CborTimestamp::Millis(millis) =
                CborTimestamp::from_raw(u64::from_be_bytes(input.take()?).try_into().ok()?)
            else {
                return None;
            };
            arrived_at = Some(millis);
        } else if input.skip_prefix(b"\x6eEncryptionType") {
            input.text()?;
        } else {
            return None;
        }
    }
    Some((RecordSpans { data, partition_key, sequence_number: sequence_number?, arrived_at }, input.position()))
}

/// The CBOR major type of a byte string, as it appears in the initial byte.
const BYTES: u8 = 0x40;
/// The CBOR major type of a text string, as it appears in the initial byte.
const TEXT: u8 = 0x60;

/// A cursor over the unread part of a response body.
struct ByteCursor<'b> {
    rest: &'b [u8],
    /// The total length of the response body.
    end: usize,
}

impl<'b> ByteCursor<'b> {
    fn position(&self) -> usize {
        self.end - self.rest.len()
    }

    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let taken;
        (taken, self.rest) = self.rest.split_first_chunk()?;
        Some(*taken)
    }

    /// Skips `bytes` if the input starts with them, and returns whether it did.
    #[inline]
    fn skip_prefix<const N: usize>(&mut self, bytes: &[u8; N]) -> bool {
        self.rest.strip_prefix(bytes).map(|rest| self.rest = rest).is_some()
    }

    /// Reads a definite-length string of the given major type. Returns `None` for any other item or truncated input.
    #[inline]
    fn string(&mut self, major: u8) -> Option<&'b [u8]> {
        let [head] = self.take()?;
        let len = match head ^ major {
            len @ 0..24 => usize::from(len),
            24 => usize::from(u8::from_be_bytes(self.take()?)),
            25 => usize::from(u16::from_be_bytes(self.take()?)),
            26 => usize::try_from(u32::from_be_bytes(self.take()?)).ok()?,
            _ => return None,
        };
        self.rest.split_off(..len)
    }

    /// Reads a definite-length text string and returns its span, or `None` if the next item is not valid UTF-8 text.
    #[inline]
    fn text(&mut self) -> Option<Span> {
        self.string(TEXT)
            .filter(|text| text.is_ascii() || str::from_utf8(text).is_ok())
            .and_then(|text| self.span(text))
    }

    /// Returns the span of `bytes`, which must be the bytes that were just read.
    fn span(&self, bytes: &[u8]) -> Option<Span> {
        RecordsBuilder::span_ending_at(self.position(), bytes.len()).ok()
    }
}
