//! The stored format of a log entry.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::layout::FolderNaming;
use crate::{position::sink::progress::SinkProgress, types::sink_position::SinkPosition};

/// The format version, which covers both the entries and the object layout.
const VERSION: u32 = 1;

/// An entry in a shard's log: a claim, a position update or a commit. The last entry holds the shard's complete state.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Entry {
    version: u32,
    /// A random id, which lets a writer recognize its own entry after a lost response.
    pub(super) id: String,
    pub(super) stream: String,
    pub(super) epoch: u64,
    pub(super) position: Option<SinkPosition>,
    /// The paths of the committed files, relative to `data/`. Empty unless the entry is a commit.
    pub(super) files: Vec<String>,
    /// Whether the folders use [`FolderNaming::Hive`]. Release 0.1.2 ignores this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    hive_names: bool,
    /// The encoded marks of the [`SinkProgress`]. Release 0.1.3 ignores and drops this field.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    marks: String,
}

impl Entry {
    pub(super) fn new(stream: &str, epoch: u64, progress: SinkProgress, naming: FolderNaming) -> Self {
        let id = Uuid::new_v4().simple().to_string();
        let hive_names = naming == FolderNaming::Hive;
        let (stream, marks, position) = (stream.to_owned(), progress.encode_marks(), progress.position);
        Self { version: VERSION, id, stream, epoch, position, files: Vec::new(), hive_names, marks }
    }

    pub(super) fn progress(&self) -> SinkProgress {
        SinkProgress::parse(self.position.clone(), &self.marks)
    }

    pub(super) fn folder_naming(&self) -> FolderNaming {
        if self.hive_names { FolderNaming::Hive } else { FolderNaming::Escaped }
    }

    /// Parses an entry of a shard's archive log. The version is checked first, so that an entry from a newer release is
    /// not reported as malformed. The error text includes the remedy.
    pub(super) fn parse(json: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct EntryVersion {
            version: u32,
        }
        let malformed = |cause| format!("it is malformed ({cause}); restore it, or use a new prefix");
        match serde_json::from_slice::<EntryVersion>(json).map_err(malformed)?.version {
            VERSION => serde_json::from_slice(json).map_err(malformed),
            other => Err(format!("it has version {other}, and this release reads {VERSION}; upgrade kinesis-stream")),
        }
    }
}
