//! The settings for an archive's files.

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use super::{
    encoder::Encoder,
    layout::{self, TimeFolders},
};
use crate::{delivery::Delivery, error::KinesisError};

const MAX_S3_PUT_BYTES: u64 = 5 << 30;

type ItemExtractor<T, V> = Box<dyn Fn(&Delivery<T>) -> V + Send + Sync>;

/// Settings for writing items of type `T` to files: the file format, the folders, and when files are committed.
///
/// ```
/// use std::time::Duration;
///
/// use kinesis_stream::{Delivery, archive::{Files, JsonLines}, payload::LogEvent};
///
/// let files = Files::new(JsonLines::gzip)
///     .partition_by("log_group", |event: &Delivery<LogEvent>| event.payload().log_group.to_string())
///     .time_by(|event| event.payload().timestamp)
///     .daily("day")
///     .max_wait(Duration::from_secs(300));
/// ```
#[must_use = "pass it to `Archive::write`"]
pub struct Files<T, C> {
    pub(super) new_encoder: Box<dyn Fn() -> C + Send + Sync>,
    pub(super) partitions: Vec<(String, ItemExtractor<T, String>)>,
    pub(super) time_extractor: Option<ItemExtractor<T, SystemTime>>,
    pub(super) time_folders: TimeFolders,
    pub(super) has_default_time_folders: bool,
    pub(super) max_bytes: usize,
    pub(super) max_open: usize,
    max_total_bytes: Option<usize>,
    pub(super) max_wait: Duration,
}

impl<T, C: Encoder<T>> Files<T, C> {
    /// Creates the default settings. The archive calls `encoder` to start each new file.
    pub fn new(encoder: impl Fn() -> C + Send + Sync + 'static) -> Self {
        Self {
            new_encoder: Box::new(encoder),
            partitions: Vec::new(),
            time_extractor: None,
            time_folders: TimeFolders::Hourly(["date".into(), "hour".into()]),
            has_default_time_folders: true,
            max_bytes: 64 << 20,
            max_open: 10_000,
            max_total_bytes: None,
            max_wait: Duration::from_mins(1),
        }
    }

    /// Commits a shard's open files once their combined size before compression reaches `max_bytes`. The default is 64
    /// MiB.
    ///
    /// The last record may take the size over the limit. On Amazon S3, `write` refuses a limit above 5 GiB, the maximum
    /// size of a single put.
    pub fn max_bytes(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    /// Commits a shard's open files once their number reaches `max_files`. The default is 10,000.
    ///
    /// The last record may take the number over the limit. The archive logs a warning the first time that the limit is
    /// reached, because the resulting files are small.
    pub fn max_files(self, max_files: usize) -> Self {
        Self { max_open: max_files, ..self }
    }

    /// Limits the memory used by the files of all shards, both open and being committed.
    ///
    /// The default is 192 MiB or twice [`max_bytes`](Self::max_bytes), whichever is larger. Each open file counts for 1
    /// to 17 KiB in addition to its items.
    ///
    /// Once the open files take half of the memory that commits are not using, the shards with the most data commit
    /// early. The archive logs a warning the first time. At the limit, the archive applies backpressure until a commit
    /// frees memory. See [`archive_bytes`](crate::stats::SubscriptionStats::archive_bytes).
    pub fn max_total_bytes(self, bytes: usize) -> Self {
        Self { max_total_bytes: Some(bytes), ..self }
    }

    /// Commits a shard's open files once `max_wait` has passed since their first item. The default is 60 s.
    pub fn max_wait(self, max_wait: Duration) -> Self {
        Self { max_wait, ..self }
    }

    /// Adds a partition folder `name=value` above the time folders. Each call adds a level, and each level needs a
    /// different name.
    ///
    /// ASCII characters other than letters, digits, `-`, `_` and `.` are percent-encoded, and an empty value becomes
    /// `__HIVE_DEFAULT_PARTITION__`. For older prefixes, see [`hive_names`](super::Archive::hive_names). A record is
    /// rejected if, after encoding, a level exceeds 255 bytes or all levels together exceed 600 bytes.
    pub fn partition_by(
        mut self,
        name: impl Into<String>,
        value: impl Fn(&Delivery<T>) -> String + Send + Sync + 'static,
    ) -> Self {
        self.partitions.push((name.into(), Box::new(value)));
        self
    }

    /// Sets the function whose time, in UTC, selects an item's time folders. The default is the [arrival
    /// time](Delivery::arrived_at).
    ///
    /// A record is rejected if its time is outside the years 1 to 9999.
    pub fn time_by(self, time: impl Fn(&Delivery<T>) -> SystemTime + Send + Sync + 'static) -> Self {
        Self { time_extractor: Some(Box::new(time)), ..self }
    }

    /// Uses a folder for each day, with a subfolder for each hour. The arguments name these folders, and must each have
    /// 1 to 64 bytes.
    ///
    /// The default is `hourly("date", "hour")`, which gives paths such as `date=2026-01-31/hour=23`. If a field has the
    /// same name as a folder, query engines show the folder's value instead of the field's value. So unless you have
    /// named the folders, such a field ends the archive with [`KinesisError::Invalid`].
    pub fn hourly(self, date: impl Into<String>, hour: impl Into<String>) -> Self {
        Self { time_folders: TimeFolders::Hourly([date.into(), hour.into()]), has_default_time_folders: false, ..self }
    }

    /// Uses a folder for each day, without subfolders for hours. The argument names the folder, and must have 1 to 64
    /// bytes.
    pub fn daily(self, date: impl Into<String>) -> Self {
        Self { time_folders: TimeFolders::Daily([date.into()]), has_default_time_folders: false, ..self }
    }

    /// Disables the time folders, so that the only folders are the partitions from
    /// [`partition_by`](Self::partition_by).
    pub fn no_time_folders(self) -> Self {
        Self { time_folders: TimeFolders::None, has_default_time_folders: false, ..self }
    }

    pub(super) fn memory_limit(&self) -> usize {
        self.max_total_bytes.unwrap_or_else(|| self.max_bytes.saturating_mul(2).max(192 << 20))
    }

    pub(super) fn partition_names(&self) -> impl Iterator<Item = &str> {
        self.partitions.iter().map(|(name, _)| name.as_str())
    }

    /// Checks that the folder names are valid and, on S3, that a file fits into a single put. `store` is the `Display`
    /// output of the object store, which is used to recognize S3.
    pub(super) fn validate(&self, store: &str) -> Result<(), KinesisError> {
        if store.contains("AmazonS3(") && self.max_bytes.min(self.memory_limit()) as u64 > MAX_S3_PUT_BYTES {
            return Err(KinesisError::invalid("max_bytes", "a file is one put, and S3 takes at most 5 GiB: lower it"));
        }
        let checked = layout::validate_folder_names(self.partition_names(), &self.time_folders);
        checked.map_err(|problem| KinesisError::invalid("files", problem))
    }
}

impl<T, C> fmt::Debug for Files<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { max_bytes, max_wait, .. } = self;
        f.debug_struct("Files").field("max_bytes", max_bytes).field("max_wait", max_wait).finish_non_exhaustive()
    }
}
