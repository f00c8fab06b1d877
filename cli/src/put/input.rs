//! Converts a file's bytes to UTF-8 text: decompresses gzip, transcodes UTF-16 and strips the byte order mark.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_16BE, UTF_16LE};
use flate2::read::MultiGzDecoder;

use super::binary;

const BUFFER_BYTES: usize = 64 << 10;

/// The maximum nesting of gzip. Firehose can compress data that CloudWatch Logs has already compressed, and a user may
/// compress that file again.
const MAX_GZIP_LAYERS: usize = 3;

/// Returns a reader for the decompressed and decoded text of an input. Fails if the input has the signature of a binary
/// format. Input that is not UTF-16 is passed through without UTF-8 validation.
pub(super) fn decode_text<'a>(bytes: impl Read + 'a) -> io::Result<impl BufRead + 'a> {
    let (mut head, mut bytes) = peek(Box::new(bytes))?;
    for _ in 0..MAX_GZIP_LAYERS {
        if !head.starts_with(&[0x1f, 0x8b]) {
            break;
        }
        (head, bytes) = peek(Box::new(MultiGzDecoder::new(bytes)))?;
    }
    fail_if_some(binary::detect_by_signature(&head))?;
    let encoding = match head[..] {
        [0xff, 0xfe, ..] | [1..0x80, 0, 1..0x80, 0, ..] => UTF_16LE,
        [0xfe, 0xff, ..] | [0, 1..0x80, 0, 1..0x80, ..] => UTF_16BE,
        _ => {
            if head.starts_with("\u{feff}".as_bytes()) {
                bytes.read_exact(&mut [0; 3])?;
            }
            return Ok(BufReader::with_capacity(BUFFER_BYTES, bytes));
        }
    };
    let decoded = Utf16Reader::Decoding(BufReader::new(bytes), encoding.new_decoder_with_bom_removal());
    Ok(BufReader::with_capacity(BUFFER_BYTES, Box::new(decoded) as Box<dyn Read>))
}

/// Returns an `InvalidData` error with the message `problem`, if it is `Some`.
pub(super) fn fail_if_some(problem: Option<String>) -> io::Result<()> {
    problem.map_or(Ok(()), |problem| Err(io::Error::new(io::ErrorKind::InvalidData, problem)))
}

/// Skips the content of the first `lines` lines but keeps their line endings, so that later lines keep their line
/// numbers. This implements `put --skip-lines`.
pub(super) fn blank_first_lines(mut text: impl BufRead, mut lines: u32) -> io::Result<impl BufRead> {
    let (mut ends, mut previous) = (Vec::new(), 0);
    while lines > 0 {
        let Some(&byte) = text.fill_buf()?.first() else { break };
        text.consume(1);
        ends.extend(b"\r\n".contains(&byte).then_some(byte));
        lines -= u32::from(byte == b'\r' || byte == b'\n' && previous != b'\r');
        previous = byte;
    }
    Ok(Cursor::new(ends).chain(text))
}

/// A reader that transcodes UTF-16 to UTF-8. It fails on malformed input, because a replacement character would alter
/// the record. The buffer passed to `read` must be large enough for one character.
enum Utf16Reader<R> {
    Decoding(R, Decoder),
    Malformed,
    Ended,
}

impl<R: BufRead> Read for Utf16Reader<R> {
    /// Transcodes the next UTF-16 input to UTF-8 in `buffer`. If the input is malformed, the text before the damage is
    /// returned first, and the next call fails.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let (bytes, decoder) = match self {
                Self::Decoding(bytes, decoder) => (bytes, decoder),
                Self::Malformed => {
                    return Err(io::Error::new(io::ErrorKind::InvalidData, "malformed or truncated UTF-16"));
                }
                Self::Ended => return Ok(0),
            };
            let more = bytes.fill_buf()?;
            let is_last = more.is_empty();
            let (result, read, written) = decoder.decode_to_utf8_without_replacement(more, buffer, is_last);
            bytes.consume(read);
            match result {
                DecoderResult::Malformed(..) => *self = Self::Malformed,
                DecoderResult::InputEmpty if is_last => *self = Self::Ended,
                DecoderResult::InputEmpty => {}
                DecoderResult::OutputFull => return Ok(written),
            }
            if written > 0 {
                return Ok(written);
            }
        }
    }
}

/// Peeks at the start of the input. Returns the bytes available so far, and a reader for the whole input, including
/// these bytes.
///
/// Waits for at least four bytes, unless the input ends or a shorter first line is complete. That line must not wait
/// for the second line.
fn peek<'a>(mut bytes: Box<dyn Read + 'a>) -> io::Result<(Vec<u8>, Box<dyn Read + 'a>)> {
    let mut head = Vec::new();
    while head.len() < 4 && !matches!(head[..], [1..=0xff, b'\n'] | [1..=0xff, 1..0x80, b'\n']) {
        let mut more = vec![0; BUFFER_BYTES];
        match bytes.read(&mut more) {
            Ok(0) => break,
            Ok(length) => head.extend_from_slice(&more[..length]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok((head.clone(), Box::new(Cursor::new(head).chain(bytes))))
}
