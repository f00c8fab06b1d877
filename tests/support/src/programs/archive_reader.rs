//! Reads an archive as any other program would: by listing `data/`.

use std::{collections::BTreeMap, fs, sync::Arc};

use kinesis_stream::{
    Bytes,
    archive::object_store::{ObjectStore, ObjectStoreExt, path::Path},
    prelude::*,
};

use super::{Failure, Ledger};

/// Returns the ids of the events in a file.
type Decode = fn(&Bytes) -> Result<Vec<String>, Failure>;

/// The files of an archive that were read so far.
#[derive(Debug)]
pub struct ArchiveReader {
    store: Arc<dyn ObjectStore>,
    prefix: String,
    decode: Decode,
    files: BTreeMap<Path, Bytes>,
    ids: Vec<String>,
}

impl ArchiveReader {
    /// `decode` returns the ids of the events in a file.
    pub fn new(store: Arc<dyn ObjectStore>, prefix: &str, decode: Decode) -> Self {
        Self { store, prefix: prefix.to_owned(), decode, files: BTreeMap::new(), ids: Vec::new() }
    }

    /// Reads the files that are new. Returns the ids of the events in all files.
    pub async fn ids(&mut self) -> Result<&[String], Failure> {
        let data = Path::from(self.prefix.as_str()).join("data");
        let mut new: Vec<Path> = self.store.list(Some(&data)).map_ok(|file| file.location).try_collect().await?;
        new.retain(|path| !self.files.contains_key(path));
        for path in new {
            let content = self.store.get(&path).await?.bytes().await?;
            self.ids.extend((self.decode)(&content)?);
            self.files.insert(path, content);
        }
        Ok(&self.ids)
    }

    /// How much it has read, for people.
    #[must_use]
    pub fn summary(&self) -> String {
        format!("{} events in {} files under {}/data", self.ids.len(), self.files.len(), self.prefix)
    }

    /// Saves the files that were read and the expected ids, for `examples/archive/count.py`.
    pub fn save(&self, folder: &std::path::Path, expected: &Ledger) -> Result<(), Failure> {
        for (path, content) in &self.files {
            let file = folder.join(path.as_ref());
            fs::create_dir_all(file.parent().unwrap_or(folder))?;
            fs::write(file, content)?;
        }
        let expected = expected.ids().map(str::parse).collect::<Result<Vec<u64>, _>>()?;
        Ok(fs::write(folder.join(&self.prefix).join("expected.json"), serde_json::to_vec(&expected)?)?)
    }
}
