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

/// The estimated memory of an open file apart from its items: its names, its encoder and its map entry.
const FILE_OVERHEAD_BYTES: usize = 1 << 10;

/// The maximum allowance for a file's unused buffer capacity. A buffer may be twice as large as its content, so a
/// file's bytes count twice up to this amount.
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

/// The encoders of a shard's files, keyed by the time folder's start hour and the partition values.
pub(super) struct FileEncoders<C>(BTreeMap<(i64, Vec<String>), OpenFile<C>>);

/// The value of a shard's fold: an open file for each combination of time folder and partition values.
pub(super) struct OpenFiles<C> {
    files: FileEncoders<C>,
    naming: FolderNaming,
    weight: usize,
    /// Whether the archive's memory limit caused the files to be sealed.
    pub(super) hit_memory_limit: bool,
    /// The key of the most recent item, kept to reuse its allocation.
    scratch_key: (i64, Vec<String>),
    pub(super) reservation: FoldMemory,
}

impl<C> OpenFiles<C> {
    /// Creates a shard's empty set of open archive files, which collects items until the shard's next commit and counts
    /// their size in `memory`.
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

    /// Appends an item to the file for its folder, and returns the weight to add to the fold.
    ///
    /// The weight is normally the item's encoded size. Once any limit is reached (size, file count or memory), it is
    /// `max_bytes`, which makes `fold_by_shard` emit the fold. A rejected item does not open a file.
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

    /// Opens the file for `scratch_key` with `item` as its first item, and returns the item's encoded size. If the
    /// folder path or the item is invalid, no file is added.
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
    /// Finishes all files on the blocking pool. `partitions` holds the partition names.
    ///
    /// Returns the encoded files, and the lower-case names of the item fields that a folder could hide. A field is
    /// omitted if it has the same value as the partition with its name, judging by the file's first item.
    pub(super) async fn finish<T>(
        self,
        partitions: Vec<String>,
    ) -> Result<(Vec<EncodedFile>, BTreeSet<String>), EncodeError>
    where
        C: Encoder<T>,
    {
        // Coercing the closure to a function pointer avoids requiring `T` to outlive the blocking task.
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

/// Finishes an encoder and returns the file's content. Uncompressed `JsonLines` hands over its blocks directly, which
/// avoids a copy.
fn finish_encoder<T>(mut encoder: impl Encoder<T>) -> Result<PutPayload, EncodeError> {
    let lines = (&mut encoder as &mut dyn Any).downcast_mut::<JsonLines>();
    if let Some(blocks) = lines.and_then(JsonLines::take_uncompressed) {
        return Ok(blocks);
    }
    let mut content = encoder.finish()?;
    content.shrink_to_fit();
    Ok(content.into())
}

/// A function that finishes a file, given its partitions as name and value pairs, and adds the file's field names to
/// the set.
type FinishFileFn<C> = fn(OpenFile<C>, &[(&String, String)], &mut BTreeSet<String>) -> Result<EncodedFile, EncodeError>;
