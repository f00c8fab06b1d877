//! The files that a shard has in memory until its next commit.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use object_store::PutPayload;

use super::{
    encoder::{EncodeError, Encoder},
    files::Files,
    json_lines::JsonLines,
    layout::{self, FolderNames},
    memory::{FoldMemory, Memory},
};
use crate::{
    delivery::Delivery,
    util::clock::{to_unix_millis, unix_millis},
};

/// What an open file takes besides its items: its names, its encoder and its place in the map.
const FILE_BYTES: usize = 1 << 10;

/// A buffer may have twice the size of its content. So this many of the first bytes of a file count twice.
const SPARE_BYTES: usize = 16 << 10;

/// A file that is ready for upload.
pub(super) struct File {
    pub(super) folder: String,
    pub(super) extension: &'static str,
    pub(super) content: PutPayload,
}

struct OpenFile<C> {
    folder: String,
    encoder: C,
    bytes: usize,
}

/// Encoders whose files are due.
pub(super) struct DueFiles<C>(BTreeMap<(i64, Vec<String>), OpenFile<C>>);

/// By period and partition values.
pub(super) struct OpenFiles<C> {
    files: DueFiles<C>,
    names: FolderNames,
    weight: usize,
    /// The bound of the archive has sealed them.
    pub(super) is_crowded: bool,
    /// The key of the last item, for its allocation.
    key: (i64, Vec<String>),
    pub(super) share: FoldMemory,
}

impl<C> OpenFiles<C> {
    pub(super) fn new(names: FolderNames, memory: &Arc<Memory>) -> Self {
        Self {
            files: DueFiles(BTreeMap::new()),
            names,
            weight: 0,
            is_crowded: false,
            key: (0, Vec::new()),
            share: FoldMemory::new(memory),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.files.0.len()
    }

    /// Appends an item to its file, and returns the added weight: all of `max_bytes` at any other limit. A rejected
    /// item opens no file.
    pub(super) fn add<T>(&mut self, files: &Files<T, C>, item: &Delivery<T>) -> Result<usize, EncodeError>
    where
        C: Encoder<T>,
    {
        let time = || files.time.as_ref().map(|time| time(item)).or_else(|| item.arrived_at());
        self.key.0 = files.time_folders.period(|| time().map_or_else(unix_millis, to_unix_millis));
        self.key.1.clear();
        self.key.1.extend(files.partitions.iter().map(|(_, value)| value(item)));
        let (before, added, overhead) = match self.files.0.get_mut(&self.key) {
            Some(file) => {
                let (before, added) = (file.bytes, file.encoder.add(item)?);
                file.bytes = before.saturating_add(added);
                (before, added, 0)
            }
            None => (0, self.open(files, item)?, FILE_BYTES),
        };
        let spare = added.min(SPARE_BYTES.saturating_sub(before));
        self.is_crowded |= self.share.grow(added.saturating_add(spare + overhead));
        self.weight = self.weight.saturating_add(added);
        if self.is_crowded || self.weight >= files.max_bytes || self.len() >= files.max_open {
            self.share.seal();
            return Ok(files.max_bytes);
        }
        Ok(added)
    }

    fn open<T>(&mut self, files: &Files<T, C>, item: &Delivery<T>) -> Result<usize, EncodeError>
    where
        C: Encoder<T>,
    {
        let (period, values) = &self.key;
        let partitions = files.partition_names().zip(values.iter().map(String::as_str));
        let folder = layout::folder(self.names, partitions, &files.time_folders, *period)?;
        let mut encoder = (files.encoder)();
        let bytes = encoder.add(item)?;
        self.files.0.insert(self.key.clone(), OpenFile { folder, encoder, bytes });
        Ok(bytes)
    }

    pub(super) fn into_due(self) -> (DueFiles<C>, FoldMemory) {
        (self.files, self.share)
    }
}

impl<C> DueFiles<C> {
    /// Encodes the files on the blocking pool. Returns them, and the names of their fields in lower case, except those
    /// that have the value of the partition of their name.
    pub(super) async fn finish<T>(self, partitions: Vec<String>) -> Result<(Vec<File>, BTreeSet<String>), EncodeError>
    where
        C: Encoder<T>,
    {
        // As a pointer, this does not need `T` to outlive the task.
        let finish: Finish<C> = |OpenFile { folder, encoder, .. }, partitions, fields| {
            let is_repeated = |field: &String| {
                let partition = partitions.iter().find(|(name, _)| name.to_lowercase() == field.to_lowercase());
                partition.is_some_and(|(_, value)| encoder.first_value(field).as_ref() == Some(value))
            };
            fields
                .extend(encoder.fields().iter().filter(|field| !is_repeated(field)).map(|field| field.to_lowercase()));
            Ok(File { folder, extension: encoder.extension(), content: content(encoder)? })
        };
        let finish_all = move || {
            let mut fields = BTreeSet::new();
            let each =
                |((_, values), file)| finish(file, &partitions.iter().zip(values).collect::<Vec<_>>(), &mut fields);
            let files: Result<_, _> = self.0.into_iter().map(each).collect();
            files.map(|files| (files, fields))
        };
        tokio::task::spawn_blocking(finish_all).await?
    }
}

/// Finishes a file.
fn content<T>(mut encoder: impl Encoder<T>) -> Result<PutPayload, EncodeError> {
    let lines = (&mut encoder as &mut dyn Any).downcast_mut::<JsonLines>();
    if let Some(blocks) = lines.and_then(JsonLines::take_uncompressed) {
        return Ok(blocks);
    }
    let mut content = encoder.finish()?;
    content.shrink_to_fit();
    Ok(content.into())
}

/// Encodes a file with these names and values of partitions, and adds its fields to the set.
type Finish<C> = fn(OpenFile<C>, &[(&String, String)], &mut BTreeSet<String>) -> Result<File, EncodeError>;
