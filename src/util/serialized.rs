//! Serializes `Arc<str>` fields, with the `serde` feature. Serde's `rc` feature would also work, but enabling it would
//! make every program that uses serde recompile serde.

use std::sync::Arc;

use serde::{Serialize, Serializer};

pub(crate) fn arc_str<S: Serializer>(text: &Arc<str>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(text)
}

#[expect(clippy::ref_option, reason = "serde passes each field by reference")]
pub(crate) fn optional_arc_str<S: Serializer>(text: &Option<Arc<str>>, serializer: S) -> Result<S::Ok, S::Error> {
    text.as_deref().serialize(serializer)
}
