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
    layout::{self, FolderNaming},
    memory::{ArchiveMemory, FoldMemory},
};
use crate::{
    delivery::Delivery,
    util::clock::{to_unix_millis, unix_millis},
};

/// What an open file takes besides its items: its names, its encoder and its place in the map.
const FILE_OVERHEAD_BYTES: usize = 1 << 10;

/// A buffer may have twice the size of its content. So this many of the first bytes of a file count twice.
const MAX_SPARE_CAPACITY_BYTES: usize = 16 << 10;

/// A file that is ready for upload.
pub(super) struct EncodedFile {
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
pub(super) struct FileEncoders<C>(BTreeMap<(i64, Vec<String>), OpenFile<C>>);

/// By period and partition values.
pub(super) struct OpenFiles<C> {
    files: FileEncoders<C>,
    naming: FolderNaming,
    weight: usize,
    /// The bound of the archive has sealed them.
    pub(super) hit_memory_limit: bool,
    /// The key of the last item, for its allocation.
    scratch_key: (i64, Vec<String>),
    pub(super) reservation: FoldMemory,
}

impl<C> OpenFiles<C> {
    pub(super) fn new(naming: FolderNaming, memory: &Arc<ArchiveMemory>) -> Self {
        Self {
            files: FileEncoders(BTreeMap::new()),
            naming,
            weight: 0,
            hit_memory_limit: false,
            scratch_key: (0, Vec::new()),
            reservation: FoldMemory::new(memory),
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
        let time = || files.time_extractor.as_ref().map(|time| time(item)).or_else(|| item.arrived_at());
        self.scratch_key.0 = files.time_folders.start_hour(|| time().map_or_else(unix_millis, to_unix_millis));
        self.scratch_key.1.clear();
        self.scratch_key.1.extend(files.partitions.iter().map(|(_, value)| value(item)));
        let (before, added, overhead) = match self.files.0.get_mut(&self.scratch_key) {
            Some(file) => {
                let (before, added) = (file.bytes, file.encoder.add(item)?);
                file.bytes = before.saturating_add(added);
                (before, added, 0)
            }
            None => (0, self.open_file(files, item)?, FILE_OVERHEAD_BYTES),
        };
        let spare = added.min(MAX_SPARE_CAPACITY_BYTES.saturating_sub(before));
        self.hit_memory_limit |= self.reservation.grow(added.saturating_add(spare + overhead));
        self.weight = self.weight.saturating_add(added);
        if self.hit_memory_limit || self.weight >= files.max_bytes || self.len() >= files.max_open {
            self.reservation.seal();
            return Ok(files.max_bytes);
        }
        Ok(added)
    }

    fn open_file<T>(&mut self, files: &Files<T, C>, item: &Delivery<T>) -> Result<usize, EncodeError>
    where
        C: Encoder<T>,
    {
        let (start_hour, values) = &self.scratch_key;
        let partitions = files.partition_names().zip(values.iter().map(String::as_str));
        let folder = layout::folder_path(self.naming, partitions, &files.time_folders, *start_hour)?;
        let mut encoder = (files.new_encoder)();
        let bytes = encoder.add(item)?;
        self.files.0.insert(self.scratch_key.clone(), OpenFile { folder, encoder, bytes });
        Ok(bytes)
    }

    pub(super) fn into_parts(self) -> (FileEncoders<C>, FoldMemory) {
        (self.files, self.reservation)
    }
}

impl<C> FileEncoders<C> {
    /// Encodes the files on the blocking pool. Returns them, and the names of their fields in lower case, except those
    /// that have the value of the partition of their name.
    pub(super) async fn finish<T>(
        self,
        partitions: Vec<String>,
    ) -> Result<(Vec<EncodedFile>, BTreeSet<String>), EncodeError>
    where
        C: Encoder<T>,
    {
        // As a pointer, this does not need `T` to outlive the task.
        let finish: FinishFileFn<C> = |OpenFile { folder, encoder, .. }, partitions, fields| {
            let matches_partition = |field: &String| {
                let partition = partitions.iter().find(|(name, _)| name.to_lowercase() == field.to_lowercase());
                partition.is_some_and(|(_, value)| encoder.first_value(field).as_ref() == Some(value))
            };
            fields.extend(
                encoder.fields().iter().filter(|field| !matches_partition(field)).map(|field| field.to_lowercase()),
            );
            Ok(EncodedFile { folder, extension: encoder.extension(), content: finish_encoder(encoder)? })
        };
        let finish_all = move || {
            let mut fields = BTreeSet::new();
            let finish_one =
                |((_, values), file)| finish(file, &partitions.iter().zip(values).collect::<Vec<_>>(), &mut fields);
            let files: Result<_, _> = self.0.into_iter().map(finish_one).collect();
            files.map(|files| (files, fields))
        };
        tokio::task::spawn_blocking(finish_all).await?
    }
}

/// Finishes a file.
fn finish_encoder<T>(mut encoder: impl Encoder<T>) -> Result<PutPayload, EncodeError> {
    let lines = (&mut encoder as &mut dyn Any).downcast_mut::<JsonLines>();
    if let Some(blocks) = lines.and_then(JsonLines::take_uncompressed) {
        return Ok(blocks);
    }
    let mut content = encoder.finish()?;
    content.shrink_to_fit();
    Ok(content.into())
}

/// Encodes a file with these names and values of partitions, and adds its fields to the set.
type FinishFileFn<C> = fn(OpenFile<C>, &[(&String, String)], &mut BTreeSet<String>) -> Result<EncodedFile, EncodeError>;
