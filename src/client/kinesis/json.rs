//! Parses JSON pages of records, bypassing the SDK's parser. This covers enhanced fan-out events, which have no other
//! format, and GetRecords responses on a connection without CBOR.
//!
//! The SDK's parser makes three allocations per record and processes base64 byte by byte, so the library parses
//! *ordinary* pages itself. Everything else is passed to the SDK unchanged: errors, a shard's last page if it lists
//! child shards, [`malformed`](crate::client::kinesis::malformed) pages, and unusual JSON, such as duplicate members or
//! escapes in member names, data or sequence numbers.
//!
//! - `page`: parses an ordinary page.
//! - `object`: the JSON deserialization helpers for `page`.
//! - `response`: the GetRecords interceptor.

mod object;
mod page;
mod response;

#[cfg(any(test, fuzzing))]
pub(super) use self::page::parse_page;
pub(super) use self::{page::parse_event, response::ResponseReader};
