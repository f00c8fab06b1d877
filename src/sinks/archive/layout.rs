//! Builds and parses the object paths of an archive. This module does no I/O.

use std::{collections::HashSet, fmt::Display, iter};

use aws_smithy_types::{DateTime, date_time::Format};
use object_store::path::{Error, Path};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{types::id::ShardId, util::truncate::truncate_to};

/// The number of log entries per folder, which is one page of an S3 listing. Two listings are then enough to find the
/// last of a million entries.
const ENTRIES_PER_FOLDER: u64 = 1_000;

/// The maximum length of a partition folder's name. File systems allow 255 bytes.
///
/// Lengths are checked before the commit, because a committed file whose name the store refuses would stall its shard.
const MAX_PARTITION_BYTES: usize = 255;
/// The maximum combined length of the partition folders. S3 allows 1,024 bytes for the whole key.
const MAX_PARTITION_PATH_BYTES: usize = 600;
const MAX_TIME_NAME_BYTES: usize = 64;

const ESCAPE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// The placeholder that Hive and Spark use for an empty partition value.
const HIVE_DEFAULT_PARTITION: &str = "__HIVE_DEFAULT_PARTITION__";

fn escape(text: &str) -> impl Display {
    utf8_percent_encode(text, ESCAPE_SET)
}

/// How a partition's name and value are encoded in a folder name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FolderNaming {
    /// The naming of release 0.1.2: non-ASCII characters are percent-encoded too, and an empty value stays empty.
    Escaped,
    /// Only ASCII characters are percent-encoded, because Hive and Spark decode each escaped byte as a separate
    /// character.
    Hive,
}

impl FolderNaming {
    /// Returns the folder name `name=value`, with both parts escaped according to this naming scheme.
    fn format_partition(self, name: &str, value: &str) -> String {
        match self {
            Self::Escaped => format!("{}={}", escape(name), escape(value)),
            Self::Hive => {
                let letter = |letter: &str| if letter.is_ascii() { escape(letter).to_string() } else { letter.into() };
                let text = |text: &str| text.split_inclusive(|_| true).map(letter).collect::<String>();
                format!("{}={}", text(name), text(if value.is_empty() { HIVE_DEFAULT_PARTITION } else { value }))
            }
        }
    }
}

/// The time folders below the partition folders, with their configured names.
#[derive(Clone, Debug)]
pub(super) enum TimeFolders {
    Hourly([String; 2]),
    Daily([String; 1]),
    None,
}

impl TimeFolders {
    /// Returns the configured names of the time folders, outermost first, such as `date` and `hour`.
    pub(super) fn names(&self) -> &[String] {
        match self {
            Self::Hourly(names) => names,
            Self::Daily(names) => names,
            Self::None => &[],
        }
    }

    /// Returns the first hour of the time folder that contains the time `millis`, or 0 if there are no time folders.
    /// Both the hour and `millis` count from the Unix epoch. The archive uses the hour as part of the key that groups
    /// items into files.
    #[inline]
    pub(super) fn start_hour(&self, millis: impl FnOnce() -> i64) -> i64 {
        match self {
            Self::Hourly(_) => millis().div_euclid(3_600_000),
            Self::Daily(_) => millis().div_euclid(86_400_000) * 24,
            Self::None => 0,
        }
    }
}

/// Returns a file's folder path, relative to `data/`. The path is either empty or ends with a slash.
///
/// Fails if the partition folders are too long, or if `start_hour` is outside the years 1 to 9999.
pub(super) fn folder_path<'a>(
    naming: FolderNaming,
    partitions: impl Iterator<Item = (&'a str, &'a str)>,
    time_folders: &TimeFolders,
    start_hour: i64,
) -> Result<String, String> {
    let mut folder = String::new();
    for (name, value) in partitions {
        let partition = naming.format_partition(name, value);
        folder.extend([&partition, "/"]);
        if partition.len() > MAX_PARTITION_BYTES || folder.len() > MAX_PARTITION_PATH_BYTES {
            return Err(format!(
                "the partition {} is too long: one may have {MAX_PARTITION_BYTES} bytes, and all \
                 {MAX_PARTITION_PATH_BYTES}; shorten it in `partition_by`",
                truncate_to(&partition, 60)
            ));
        }
    }
    let time = DateTime::from_secs(start_hour.saturating_mul(3_600)).fmt(Format::DateTime).unwrap_or_default();
    for (name, part) in iter::zip(time_folders.names(), [0..10, 11..13]) {
        let out_of_range = "the time of the item is outside the years 1 to 9999; check its unit in `time_by`";
        folder.extend([&naming.format_partition(name, time.get(part).ok_or(out_of_range)?), "/"]);
    }
    Ok(folder)
}

/// Checks that each time folder has a name of valid length, and that no two folders have the same name. Names are
/// compared case-insensitively, as in most query engines.
pub(super) fn validate_folder_names<'a>(
    partitions: impl Iterator<Item = &'a str>,
    time: &'a TimeFolders,
) -> Result<(), String> {
    let time_names = || time.names().iter().map(String::as_str);
    if let Some(name) =
        time_names().find(|name| name.is_empty() || escape(name).to_string().len() > MAX_TIME_NAME_BYTES)
    {
        return Err(format!(
            "a time folder needs a name of 1 to {MAX_TIME_NAME_BYTES} bytes; given: {:?}",
            truncate_to(name, 60)
        ));
    }
    let mut seen = HashSet::new();
    partitions.chain(time_names()).find(|name| !seen.insert(name.to_lowercase())).map_or(Ok(()), |name| {
        let name = truncate_to(name, 60);
        Err(format!("two folders have the name {name:?}; rename one with `partition_by`, `hourly` or `daily`"))
    })
}

/// Parses the number at the start of the last path segment. This is the entry number for a log entry or a staged file,
/// and the folder number for a folder of entries.
pub(super) fn parse_entry_number(path: &Path) -> Option<u64> {
    path.filename()?.split(['-', '.']).next()?.parse().ok()
}

/// The object paths of one shard.
#[derive(Debug)]
pub(super) struct ShardLayout {
    shard: ShardId,
    data_dir: Path,
    /// The parent folder of all shards' logs.
    pub(super) logs_root: Path,
    /// The folder of this shard's log.
    pub(super) log_dir: Path,
    pub(super) staging_dir: Path,
}

impl ShardLayout {
    /// Builds the paths of a shard's archive folders under `prefix`: its log, its staged (uploaded but unpublished)
    /// files, and the shared `data/` folder.
    pub(super) fn new(prefix: &Path, shard: &ShardId) -> Self {
        let [data_dir, logs_root, staging_dir] = ["data", "_log", "_staging"].map(|folder| prefix.clone().join(folder));
        let (log_dir, staging_dir) = (logs_root.clone().join(shard.as_str()), staging_dir.join(shard.as_str()));
        Self { shard: shard.clone(), data_dir, logs_root, log_dir, staging_dir }
    }

    pub(super) fn entry_path(&self, number: u64) -> Path {
        self.log_dir.clone().join(format!("{:09}", number / ENTRIES_PER_FOLDER)).join(format!("{number:012}.json"))
    }

    /// Returns the staging path of file `index` of the entry with this `number` and `id`. The path has no extension, so
    /// that no reader's file pattern matches it.
    pub(super) fn staged_path(&self, number: u64, id: &str, index: usize) -> Path {
        self.staging_dir.clone().join(format!("{number:012}-{id}-{index}"))
    }

    /// Returns the path under which a staged file is published, relative to `data/`.
    pub(super) fn relative_data_path(&self, folder: &str, staged: &Path, extension: &str) -> String {
        let stem = staged.filename().unwrap_or_default();
        format!("{folder}{}-{stem}.{}", escape(self.shard.as_str()), escape(extension))
    }

    pub(super) fn published_path(&self, file: &str) -> Result<Path, Error> {
        Path::parse(format!("{}/{file}", self.data_dir))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hourly(date: &str, hour: &str) -> TimeFolders {
        TimeFolders::Hourly([date.into(), hour.into()])
    }

    #[test]
    fn a_folder_has_the_names_of_its_prefix_and_the_chosen_time_folders() {
        let table = [
            (FolderNaming::Escaped, "", hourly("date", "hour"), "k=/date=1969-12-31/hour=23/"),
            (FolderNaming::Escaped, "Mü n", TimeFolders::None, "k=M%C3%BC%20n/"),
            (FolderNaming::Hive, "", TimeFolders::Daily(["dt".into()]), "k=__HIVE_DEFAULT_PARTITION__/dt=1969-12-31/"),
            (FolderNaming::Hive, "Mü n/東%", hourly("d/", "h"), "k=Mü%20n%2F東%25/d%2F=1969-12-31/h=23/"),
        ];
        for (names, value, time, expected) in table {
            assert_eq!(
                folder_path(names, [("k", value)].into_iter(), &time, time.start_hour(|| -1)).unwrap(),
                expected
            );
        }
    }

    #[test]
    fn a_doubled_name_is_refused() {
        let table = [
            (["a", "b"], hourly("date", "hour"), true),
            (["a", "date"], TimeFolders::None, true),
            (["a", "Date"], hourly("date", "hour"), false),
            (["a", "a"], TimeFolders::None, false),
            (["a", "b"], hourly("t", "t"), false),
            (["a", "b"], hourly("", "hour"), false),
            (["a", "b"], hourly("date", &"h".repeat(65)), false),
        ];
        for (partitions, time, is_ok) in table {
            assert_eq!(validate_folder_names(partitions.into_iter(), &time).is_ok(), is_ok, "{partitions:?}, {time:?}");
        }
    }
}
