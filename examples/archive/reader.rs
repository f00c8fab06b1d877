//! Reads the archive as any other program would: by listing `data/`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    sync::Arc,
};

use kinesis_stream::{
    Bytes,
    archive::object_store::{ObjectStore, ObjectStoreExt, path::Path},
    payload,
    prelude::*,
};

use crate::{Failure, place::Place};

#[derive(serde::Deserialize)]
struct Line {
    id: String,
}

fn ids(file: &Bytes) -> Result<Vec<String>, Failure> {
    #[cfg(feature = "parquet")]
    if file.starts_with(b"PAR1") {
        use parquet::{
            file::reader::{FileReader, SerializedFileReader},
            record::RowAccessor,
        };
        let file = SerializedFileReader::new(file.clone())?;
        return file.get_row_iter(None)?.map(|row| Ok(row?.get_string(3)?.clone())).collect();
    }
    Ok(payload::json_lines(&payload::decompress(file)?)?.into_iter().map(|Line { id }| id).collect())
}

pub(crate) struct Reader {
    store: Arc<dyn ObjectStore>,
    prefix: String,
    files: BTreeMap<Path, Bytes>,
    ids: Vec<u64>,
}

impl Reader {
    pub(crate) fn new(place: &Place) -> Result<Self, Failure> {
        Ok(Self { store: place.open()?, prefix: place.prefix.clone(), files: BTreeMap::new(), ids: Vec::new() })
    }

    /// Reads the files that are new. Returns the number of events in all files.
    pub(crate) async fn count(&mut self) -> Result<usize, Failure> {
        let data = Path::from(self.prefix.as_str()).join("data");
        let mut new: Vec<Path> = self.store.list(Some(&data)).map_ok(|file| file.location).try_collect().await?;
        new.retain(|path| !self.files.contains_key(path));
        for path in new {
            let content = self.store.get(&path).await?.bytes().await?;
            for id in ids(&content)? {
                self.ids.push(id.parse()?);
            }
            self.files.insert(path, content);
        }
        Ok(self.ids.len())
    }

    /// Fails unless the archive holds each expected event once, and no other.
    pub(crate) async fn check(&mut self, expected: &[u64]) -> Result<String, Failure> {
        let summary = format!("{} events in {} files", self.count().await?, self.files.len());
        self.ids.sort_unstable();
        if self.ids == expected {
            return Ok(summary);
        }
        let distinct: BTreeSet<_> = self.ids.iter().collect();
        let lost = expected.iter().filter(|id| !distinct.contains(id)).count();
        let repeated = self.ids.len() - distinct.len();
        Err(format!("{summary}, expected {}: {lost} lost, {repeated} repeated", expected.len()).into())
    }

    /// Saves the files that were read and the expected ids, for `count.py`.
    pub(crate) fn save(&self, folder: &std::path::Path, expected: &[u64]) -> Result<(), Failure> {
        for (path, content) in &self.files {
            let file = folder.join(path.as_ref());
            fs::create_dir_all(file.parent().unwrap_or(folder))?;
            fs::write(file, content)?;
        }
        Ok(fs::write(folder.join(&self.prefix).join("expected.json"), serde_json::to_vec(expected)?)?)
    }
}
