//! Pages of records in JSON, read before the SDK sees them: the events of enhanced fan-out, which has no other format,
//! and the responses of GetRecords on a connection without CBOR.
//!
//! The SDK's parser makes three allocations for each record, and looks at its Base64 byte by byte. So an interceptor
//! reads an ordinary page itself, and hands the SDK an empty one in its place. All else reaches the SDK as it came:
//! errors, the last page of a shard with children, and whatever is [`malformed`](crate::kinesis::malformed).
//!
//! - `page`: reads an ordinary page.
//! - `object`: the parts of JSON that it needs.
//! - `response`: the interceptor of GetRecords.
//! - `events`: the interceptor of SubscribeToShard.

mod events;
mod object;
mod page;
mod response;

pub(super) use self::{events::EventReader, response::ResponseReader};

/// What the SDK gets in place of a page that was read.
const EMPTY_PAGE: &[u8] = br#"{"Records":[]}"#;

#[cfg(fuzzing)]
pub(crate) use self::page::fuzz as fuzz_json_page;
