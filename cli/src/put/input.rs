//! Converts a file's bytes to UTF-8 text: decompresses gzip, transcodes UTF-16 and strips the byte order mark.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;

use super::binary;

const BUFFER_BYTES: usize = 64 << 10;

/// The maximum nesting of gzip. Firehose can compress data that CloudWatch Logs has already compressed, and a user may
/// compress that file again.
const MAX_GZIP_LAYERS: usize = 3;

pub(super) struct Text<'a> {
    pub(super) reader: BufReader<Box<dyn Read + 'a>>,
    /// Whether the input is UTF-16, in which case U+FFFD stands in for each malformed part. Other input is passed
    /// through without validation.
    pub(super) is_transcoded: bool,
}

/// Decompresses an input, and decodes it as its byte order mark says. With `check_signature`, fails if the input begins
/// like a binary format.
pub(super) fn decode_text<'a>(bytes: impl Read + 'a, check_signature: bool) -> io::Result<Text<'a>> {
    let (mut head, mut bytes) = peek(Box::new(bytes))?;
    for _ in 0..MAX_GZIP_LAYERS {
        if !head.starts_with(&[0x1f, 0x8b]) {
            break;
        }
        (head, bytes) = peek(Box::new(MultiGzDecoder::new(bytes)))?;
    }
    if check_signature {
        fail_if_some(binary::detect_by_signature(&head))?;
    }
    let encoding = Encoding::for_bom(&head).map(|(encoding, _)| encoding);
    // The decoder waits for three bytes, which would hold back a short first line that somebody types.
    if encoding.is_some() {
        bytes = Box::new(DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(bytes));
    }
    let is_transcoded = encoding.is_some_and(|encoding| encoding != UTF_8);
    Ok(Text { reader: BufReader::with_capacity(BUFFER_BYTES, bytes), is_transcoded })
}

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
