//! The settings of an archive's files.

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

/// How items of type `T` become files: their format, their folders, and when they roll.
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
    pub(super) max_bytes: usize,
    pub(super) max_open: usize,
    max_total_bytes: Option<usize>,
    pub(super) max_wait: Duration,
}

impl<T, C: Encoder<T>> Files<T, C> {
    /// Calls `encoder` for each new file.
    pub fn new(encoder: impl Fn() -> C + Send + Sync + 'static) -> Self {
        Self {
            new_encoder: Box::new(encoder),
            partitions: Vec::new(),
            time_extractor: None,
            time_folders: TimeFolders::Hourly(["date".into(), "hour".into()]),
            max_bytes: 64 << 20,
            max_open: 10_000,
            max_total_bytes: None,
            max_wait: Duration::from_mins(1),
        }
    }

    /// Commits the open files of a shard once they hold this many bytes together, before compression: 64 MiB by
    /// default. The last record may exceed it. On Amazon S3, `write` refuses more than the 5 GiB of one put.
    pub fn max_bytes(self, max_bytes: usize) -> Self {
        Self { max_bytes, ..self }
    }

    /// Commits the open files of a shard once there are this many: 10,000 by default. The last record may exceed it.
    /// The archive logs a warning the first time, because the files are then small.
    pub fn max_files(self, max_files: usize) -> Self {
        Self { max_open: max_files, ..self }
    }

    /// Bounds the memory of the files of all shards, open or being committed: by default 192 MiB, or twice
    /// [`max_bytes`](Self::max_bytes) if that is more. Each open file counts 1 to 17 KiB besides its items.
    ///
    /// Once the open files take half of what the commits leave, the larger shards commit early, with a warning the
    /// first time. At the bound, the archive applies backpressure until a commit frees memory. See
    /// [`archive_bytes`](crate::SubscriptionStats::archive_bytes).
    pub fn max_total_bytes(self, bytes: usize) -> Self {
        Self { max_total_bytes: Some(bytes), ..self }
    }

    /// Commits the open files of a shard this long after their first item: 60 s by default.
    pub fn max_wait(self, max_wait: Duration) -> Self {
        Self { max_wait, ..self }
    }

    /// Adds a folder `name=value` above the time folders. Each call adds a level, with a name of its own.
    ///
    /// ASCII characters other than letters, digits, `-`, `_` and `.` are percent-encoded, and an empty value becomes
    /// `__HIVE_DEFAULT_PARTITION__`; for older prefixes see [`hive_names`](super::Archive::hive_names). A record is
    /// rejected if a level then exceeds 255 bytes, or all exceed 600.
    pub fn partition_by(
        mut self,
        name: impl Into<String>,
        value: impl Fn(&Delivery<T>) -> String + Send + Sync + 'static,
    ) -> Self {
        self.partitions.push((name.into(), Box::new(value)));
        self
    }

    /// The time that selects an item's time folders, in UTC. By default it is the
    /// [arrival time](Delivery::arrived_at). A record is rejected if the time is outside the years 1 to 9999.
    pub fn time_by(self, time: impl Fn(&Delivery<T>) -> SystemTime + Send + Sync + 'static) -> Self {
        Self { time_extractor: Some(Box::new(time)), ..self }
    }

    /// Makes a folder for each day and in it one for each hour, with these names of 1 to 64 bytes. The default is
    /// `hourly("date", "hour")`, as in `date=2026-01-31/hour=23`. A query engine shows a folder in place of a field
    /// that has its name.
    pub fn hourly(self, date: impl Into<String>, hour: impl Into<String>) -> Self {
        Self { time_folders: TimeFolders::Hourly([date.into(), hour.into()]), ..self }
    }

    /// Makes a folder for each day, with this name of 1 to 64 bytes, and none for hours.
    pub fn daily(self, date: impl Into<String>) -> Self {
        Self { time_folders: TimeFolders::Daily([date.into()]), ..self }
    }

    /// Makes no folders but those of [`partition_by`](Self::partition_by).
    pub fn no_time_folders(self) -> Self {
        Self { time_folders: TimeFolders::None, ..self }
    }

    pub(super) fn memory_limit(&self) -> usize {
        self.max_total_bytes.unwrap_or_else(|| self.max_bytes.saturating_mul(2).max(192 << 20))
    }

    pub(super) fn partition_names(&self) -> impl Iterator<Item = &str> {
        self.partitions.iter().map(|(name, _)| name.as_str())
    }

    /// `store` is how the object store displays itself.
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
