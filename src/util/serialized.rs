//! How shared texts are serialized, with the feature `serde`. The feature `rc` of serde would do it too, but it makes
//! every program that uses serde compile it again.

use std::sync::Arc;

use serde::{Serialize, Serializer};

pub(crate) fn arc_str<S: Serializer>(text: &Arc<str>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(text)
}

#[expect(clippy::ref_option, reason = "serde passes each field by reference")]
pub(crate) fn optional_arc_str<S: Serializer>(text: &Option<Arc<str>>, serializer: S) -> Result<S::Ok, S::Error> {
    text.as_deref().serialize(serializer)
}
