//! Pages of records in JSON, read before the SDK sees them: the events of enhanced fan-out, which has no other format,
//! and the responses of GetRecords on a connection without CBOR.
//!
//! The SDK's parser makes three allocations for each record, and looks at its Base64 byte by byte. So the library
//! reads an ordinary page itself. All else reaches the SDK as it came: errors, the last page of a shard with children,
//! and whatever is [`malformed`](crate::kinesis::malformed).
//!
//! - `page`: reads an ordinary page.
//! - `object`: the parts of JSON that it needs.
//! - `response`: the interceptor of GetRecords.

mod object;
mod page;
mod response;

#[cfg(any(test, fuzzing))]
pub(super) use self::page::parse_page;
pub(super) use self::{page::parse_event, response::ResponseReader};
