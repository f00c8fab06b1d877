//! The names of the objects in an archive: pure.

use std::{collections::HashSet, fmt::Display, iter};

use aws_smithy_types::{DateTime, date_time::Format};
use object_store::path::{Error, Path};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{types::id::ShardId, util::truncate::truncate_to};

/// One page of an S3 listing. Two listings find the last of a million entries.
const ENTRIES_PER_FOLDER: u64 = 1_000;

/// In bytes. A file that is committed under a name that the store refuses would stall its shard; file systems allow 255
/// bytes for a folder, and S3 allows 1,024 for a key.
const LONGEST_PARTITION: usize = 255;
const LONGEST_PARTITIONS: usize = 600;
const LONGEST_TIME_NAME: usize = 64;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// What Hive and Spark call an empty value.
const NO_VALUE: &str = "__HIVE_DEFAULT_PARTITION__";

fn escaped(text: &str) -> impl Display {
    utf8_percent_encode(text, ESCAPED)
}

/// How a partition becomes the name of a folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FolderNames {
    /// As release 0.1.2 does: all of UTF-8 is escaped, and an empty value stays empty.
    Escaped,
    /// Only ASCII is escaped, because Hive and Spark unescape each byte as a character of its own.
    Hive,
}

impl FolderNames {
    fn partition(self, name: &str, value: &str) -> String {
        match self {
            Self::Escaped => format!("{}={}", escaped(name), escaped(value)),
            Self::Hive => {
                let letter = |letter: &str| if letter.is_ascii() { escaped(letter).to_string() } else { letter.into() };
                let text = |text: &str| text.split_inclusive(|_| true).map(letter).collect::<String>();
                format!("{}={}", text(name), text(if value.is_empty() { NO_VALUE } else { value }))
            }
        }
    }
}

/// The folders below the partitions, with their names.
#[derive(Clone, Debug)]
pub(super) enum TimeFolders {
    Hourly([String; 2]),
    Daily([String; 1]),
    None,
}

impl TimeFolders {
    pub(super) fn names(&self) -> &[String] {
        match self {
            Self::Hourly(names) => names,
            Self::Daily(names) => names,
            Self::None => &[],
        }
    }

    /// The first hour of the folder that this time is in. Both count from the Unix epoch.
    #[inline]
    pub(super) fn period(&self, millis: impl FnOnce() -> i64) -> i64 {
        match self {
            Self::Hourly(_) => millis().div_euclid(3_600_000),
            Self::Daily(_) => millis().div_euclid(86_400_000) * 24,
            Self::None => 0,
        }
    }
}

/// The folder of a file, relative to `data/`. It is empty, or ends with a slash.
pub(super) fn folder<'a>(
    names: FolderNames,
    partitions: impl Iterator<Item = (&'a str, &'a str)>,
    time_folders: &TimeFolders,
    period: i64,
) -> Result<String, String> {
    let mut folder = String::new();
    for (name, value) in partitions {
        let partition = names.partition(name, value);
        folder.extend([&partition, "/"]);
        if partition.len() > LONGEST_PARTITION || folder.len() > LONGEST_PARTITIONS {
            return Err(format!(
                "the partition {} is too long: one may have {LONGEST_PARTITION} bytes, and all {LONGEST_PARTITIONS}; \
                 shorten it in `partition_by`",
                truncate_to(&partition, 60)
            ));
        }
    }
    let time = DateTime::from_secs(period.saturating_mul(3_600)).fmt(Format::DateTime).unwrap_or_default();
    for (name, part) in iter::zip(time_folders.names(), [0..10, 11..13]) {
        let outside = "the time of the item is outside the years 1 to 9999; check its unit in `time_by`";
        folder.extend([&names.partition(name, time.get(part).ok_or(outside)?), "/"]);
    }
    Ok(folder)
}

/// What is wrong with the names of the folders, if anything. Most query engines ignore their case.
pub(super) fn check_names<'a>(partitions: impl Iterator<Item = &'a str>, time: &'a TimeFolders) -> Result<(), String> {
    let of_time = || time.names().iter().map(String::as_str);
    if let Some(name) = of_time().find(|name| name.is_empty() || escaped(name).to_string().len() > LONGEST_TIME_NAME) {
        return Err(format!(
            "a time folder needs a name of 1 to {LONGEST_TIME_NAME} bytes; given: {:?}",
            truncate_to(name, 60)
        ));
    }
    let mut seen = HashSet::new();
    partitions.chain(of_time()).find(|name| !seen.insert(name.to_lowercase())).map_or(Ok(()), |name| {
        let name = truncate_to(name, 60);
        Err(format!("two folders have the name {name:?}; rename one with `partition_by`, `hourly` or `daily`"))
    })
}

/// The number of the entry, or of the folder of entries, that a name in the log or in staging begins with.
pub(super) fn number(path: &Path) -> Option<u64> {
    path.filename()?.split(['-', '.']).next()?.parse().ok()
}

/// Where the objects of one shard are.
#[derive(Debug)]
pub(super) struct Layout {
    shard: ShardId,
    data: Path,
    /// The logs of all shards, and that of this one.
    pub(super) logs: Path,
    pub(super) log: Path,
    pub(super) staging: Path,
}

impl Layout {
    pub(super) fn new(prefix: &Path, shard: &ShardId) -> Self {
        let [data, logs, staging] = ["data", "_log", "_staging"].map(|folder| prefix.clone().join(folder));
        let (log, staging) = (logs.clone().join(shard.as_str()), staging.join(shard.as_str()));
        Self { shard: shard.clone(), data, logs, log, staging }
    }

    pub(super) fn entry(&self, number: u64) -> Path {
        self.log.clone().join(format!("{:09}", number / ENTRIES_PER_FOLDER)).join(format!("{number:012}.json"))
    }

    /// A staged file has no extension, so that no reader's pattern matches it.
    pub(super) fn staged(&self, number: u64, id: &str, index: usize) -> Path {
        self.staging.clone().join(format!("{number:012}-{id}-{index}"))
    }

    /// The name under which a staged file is published, relative to `data/`.
    pub(super) fn file(&self, folder: &str, staged: &Path, extension: &str) -> String {
        let stem = staged.filename().unwrap_or_default();
        format!("{folder}{}-{stem}.{}", escaped(self.shard.as_str()), escaped(extension))
    }

    pub(super) fn published(&self, file: &str) -> Result<Path, Error> {
        Path::parse(format!("{}/{file}", self.data))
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
            (FolderNames::Escaped, "", hourly("date", "hour"), "k=/date=1969-12-31/hour=23/"),
            (FolderNames::Escaped, "Mü n", TimeFolders::None, "k=M%C3%BC%20n/"),
            (FolderNames::Hive, "", TimeFolders::Daily(["dt".into()]), "k=__HIVE_DEFAULT_PARTITION__/dt=1969-12-31/"),
            (FolderNames::Hive, "Mü n/東%", hourly("d/", "h"), "k=Mü%20n%2F東%25/d%2F=1969-12-31/h=23/"),
        ];
        for (names, value, time, expected) in table {
            assert_eq!(folder(names, [("k", value)].into_iter(), &time, time.period(|| -1)).unwrap(), expected);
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
            assert_eq!(check_names(partitions.into_iter(), &time).is_ok(), is_ok, "{partitions:?}, {time:?}");
        }
    }
}
