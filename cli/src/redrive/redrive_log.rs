//! The redrive log: a file that lists which records have been published again, and which letters dismissed.
//!
//! The first line names the format. Every other line has a status and a record's id, and the last status of an id
//! applies. Checkpoints cannot replace this log, because they would advance past dead letters that one run's filter
//! skips and a later run's filter selects.
//!
//! Format 2 adds the status `dismissed`. A file changes to it with its first such line, so that earlier releases can
//! use the file until then.

use std::{
    collections::{HashMap, HashSet},
    env,
    fs::{self, File, TryLockError},
    io::{self, BufRead, BufReader, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use kinesis_stream::Record;
use md5::{Digest, Md5};

use crate::cli_error::CliError;

const FORMAT_HEADER: &str = "kinesis-stream-redrive/1";
/// It has the length of [`FORMAT_HEADER`], which it overwrites.
const FORMAT_2_HEADER: &str = "kinesis-stream-redrive/2";

/// Identifies a record and its target stream. The way it is computed is part of the file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct RedriveId(u128);

impl RedriveId {
    /// Computes the id under which the redrive log lists a record, so that no later run publishes it to `target` again.
    /// Hashes the record's source position, partition key and payload together with the `target` stream.
    ///
    /// `created` is the creation time of the dead letter stream. It distinguishes that stream from streams of the same
    /// name in other regions and accounts, and from earlier streams of that name.
    pub(super) fn new(record: &Record, target: &str, created: Option<i64>) -> Self {
        let (created, index) =
            (created.unwrap_or_default().to_string(), record.sub_sequence_number().unwrap_or_default());
        let (number, index) = (record.sequence_number().as_str(), index.to_string());
        let key = record.partition_key().unwrap_or_default();
        let texts = [
            &created,
            super::stream_name(target),
            super::stream_name(record.stream()),
            record.shard().as_str(),
            number,
            &index,
            key,
        ];
        let mut digest = Md5::new();
        for part in texts.map(str::as_bytes).into_iter().chain([&record.payload()[..]]) {
            digest.update((part.len() as u64).to_be_bytes());
            digest.update(part);
        }
        Self(u128::from_be_bytes(digest.finalize().into()))
    }

    /// Computes the id under which a letter for `record` is dismissed. It includes the letter's `location` in its
    /// stream, because another letter for that record may have another reason, or come from another consumer.
    pub(super) fn for_dismissal(record: &Record, location: &str, created: Option<i64>) -> Self {
        let Self(record) = Self::new(record, record.stream(), created);
        let digest = Md5::new().chain_update(record.to_be_bytes()).chain_update(location);
        Self(u128::from_be_bytes(digest.finalize().into()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RedriveStatus {
    /// Written before the publish call. If this is the last status, the record may or may not be in the target stream.
    Sending,
    Published,
    /// The record is known not to have been published.
    NotPublished,
    Dismissed,
}

impl RedriveStatus {
    fn as_str(self) -> &'static str {
        match self {
            Self::Sending => "sending",
            Self::Published => "published",
            Self::NotPublished => "refused",
            Self::Dismissed => "dismissed",
        }
    }
}

/// The publish status of each record, from the log file and from the current run.
#[derive(Debug)]
pub(super) struct RedriveLog {
    path: PathBuf,
    /// The open log file, which holds the exclusive lock. `None` in a dry run.
    file: Option<File>,
    /// The statuses that were loaded from the file.
    earlier_runs: HashMap<RedriveId, RedriveStatus>,
    has_earlier_dismissals: bool,
    this_run: HashSet<RedriveId>,
    has_dismissed: bool,
}

pub(super) fn default_path(stream: &str) -> Result<PathBuf, CliError> {
    let named = env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|folder| folder.is_absolute());
    let folder = named.or_else(|| Some(env::home_dir()?.join(".local").join("state")));
    let folder =
        folder.ok_or_else(|| CliError::Usage("no home directory is known: name a file with --state".into()))?;
    Ok(folder.join("kinesis-stream").join(format!("redrive-{stream}.log")))
}

impl RedriveLog {
    /// Loads the redrive log, which lists the records that earlier runs published, for a dry run. Does not create, lock
    /// or change the file. A missing file counts as empty.
    pub(super) fn read(path: &Path) -> Result<Self> {
        let statuses = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => HashMap::new(),
            file => {
                file.map_err(Into::into)
                    .and_then(|it| parse(BufReader::new(it)))
                    .with_context(|| error_context(path))?
                    .0
            }
        };
        Ok(Self {
            path: path.to_owned(),
            file: None,
            has_earlier_dismissals: statuses.values().any(|status| *status == RedriveStatus::Dismissed),
            earlier_runs: statuses,
            this_run: HashSet::new(),
            has_dismissed: false,
        })
    }

    /// Opens or creates the redrive log, which lists the records that were published again, and locks it so that only
    /// one run uses it at a time. Removes an incomplete last line.
    pub(super) fn open(path: &Path) -> Result<Self> {
        let open = || -> Result<Self> {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            let mut file = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
            match file.try_lock() {
                Err(TryLockError::WouldBlock) => bail!(CliError::Refused("another redrive has it open".to_owned())),
                locked => locked?,
            }
            let (statuses, length) = parse(BufReader::new(&file))?;
            if length < file.metadata()?.len() {
                file.set_len(length)?;
            }
            file.seek(SeekFrom::End(0))?;
            if length == 0 {
                file.write_all(format!("{FORMAT_HEADER}\n").as_bytes())?;
            }
            Ok(Self {
                path: path.to_owned(),
                file: Some(file),
                has_earlier_dismissals: statuses.values().any(|status| *status == RedriveStatus::Dismissed),
                earlier_runs: statuses,
                this_run: HashSet::new(),
                has_dismissed: false,
            })
        };
        open().with_context(|| error_context(path))
    }

    pub(super) fn needs_publish(&self, id: RedriveId) -> bool {
        self.earlier_runs.get(&id) != Some(&RedriveStatus::Published)
    }

    pub(super) fn was_dismissed(&self, id: impl FnOnce() -> RedriveId) -> bool {
        // The id is a digest of the whole payload, and most logs have no dismissal.
        self.has_earlier_dismissals && self.earlier_runs.get(&id()) == Some(&RedriveStatus::Dismissed)
    }

    /// Returns whether this run meets `id` for the first time.
    pub(super) fn claim(&mut self, id: RedriveId) -> bool {
        self.this_run.insert(id)
    }

    /// Returns whether an earlier run ended without a publish result for the record, so that it may already be in the
    /// stream.
    pub(super) fn was_in_flight(&self, id: RedriveId) -> bool {
        self.earlier_runs.get(&id) == Some(&RedriveStatus::Sending)
    }

    /// Appends a status to the file, unless this is a dry run.
    pub(super) fn append(&mut self, id: RedriveId, status: RedriveStatus) -> Result<()> {
        let Some(file) = &mut self.file else { return Ok(()) };
        let mut append = || {
            if status == RedriveStatus::Dismissed && !self.has_dismissed {
                file.rewind()?;
                let marked = file.write_all(FORMAT_2_HEADER.as_bytes());
                file.seek(SeekFrom::End(0)).and(marked)?;
                self.has_dismissed = true;
            }
            file.write_all(format!("{} {:032x}\n", status.as_str(), id.0).as_bytes())
        };
        append().with_context(|| error_context(&self.path))
    }

    pub(super) fn close(self) -> Result<()> {
        self.file.as_ref().map_or(Ok(()), File::sync_all).with_context(|| error_context(&self.path))
    }
}

fn error_context(path: &Path) -> String {
    format!("cannot use {} (--state)", path.display())
}

/// Parses the redrive log. Returns the last status of each id, and the length in bytes of the complete lines. A full
/// disk or a crash can leave an incomplete last line, which is ignored.
fn parse(mut file: impl BufRead) -> Result<(HashMap<RedriveId, RedriveStatus>, u64)> {
    let (mut statuses, mut length, mut line) = (HashMap::new(), 0, Vec::new());
    for number in 1_u64.. {
        line.clear();
        io::Read::take(&mut file, 64).read_until(b'\n', &mut line)?;
        let text = String::from_utf8_lossy(&line);
        let is_truncated =
            !text.ends_with('\n') && line.len() < 64 && (number > 1 || FORMAT_HEADER.starts_with(&*text));
        match text.trim_end() {
            _ if is_truncated => break,
            FORMAT_HEADER | FORMAT_2_HEADER if number == 1 => {}
            _ if number == 1 => {
                bail!("its format is not {FORMAT_HEADER} or /2: another program or a newer version wrote it")
            }
            text => {
                statuses.extend([parse_line(text).with_context(|| format!("line {number} is damaged: remove it"))?]);
            }
        }
        length += line.len() as u64;
    }
    Ok((statuses, length))
}

fn parse_line(line: &str) -> Option<(RedriveId, RedriveStatus)> {
    let (word, id) = line.split_once(' ').filter(|(_, id)| id.len() == 32)?;
    let status =
        [RedriveStatus::Sending, RedriveStatus::Published, RedriveStatus::NotPublished, RedriveStatus::Dismissed]
            .into_iter()
            .find(|status| status.as_str() == word)?;
    Some((RedriveId(u128::from_str_radix(id, 16).ok()?), status))
}

#[cfg(test)]
mod tests {
    use kinesis_stream::DeadLetter;

    use super::*;

    fn letter(number: &str) -> DeadLetter {
        let letter = serde_json::json!({
            "format": "kinesis-dead-letter/1", "stream": "orders", "shard": "shardId-000000000000",
            "sequence_number": number, "partition_key": "k", "consumer": "c", "attempts": 1, "rejected": false,
            "reason": "r", "payload": "text",
        });
        DeadLetter::parse("k", letter.to_string()).unwrap()
    }

    /// Never write that file again: add one for a new format.
    #[test]
    fn a_file_of_the_first_format_keeps_its_meaning() {
        let journal =
            RedriveLog::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/redrive-1.log")).unwrap();
        for (number, is_due, was_in_flight) in [("1", false, false), ("2", true, true), ("3", true, false)] {
            let letter = letter(number);
            let id = RedriveId::new(letter.record(), "orders", Some(1_767_225_600_000));
            assert_eq!((journal.needs_publish(id), journal.was_in_flight(id)), (is_due, was_in_flight), "{number}");
        }
    }

    /// It is the file of the first format, after the dismissal of a letter for record 3.
    #[test]
    fn a_file_of_the_second_format_keeps_its_meaning() {
        let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data");
        let created = Some(1_767_225_600_000);
        let journal = RedriveLog::read(&data.join("redrive-2.log")).unwrap();
        let dismissal = |number, location| RedriveId::for_dismissal(letter(number).record(), location, created);
        let (dismissed, other) = ("shardId-000000000000:30", "shardId-000000000000:31");
        let table = [("1", dismissed, false, false), ("3", dismissed, true, true), ("3", other, true, false)];
        for (number, location, is_due, was_dismissed) in table {
            assert_eq!(journal.needs_publish(RedriveId::new(letter(number).record(), "orders", created)), is_due);
            assert_eq!(journal.was_dismissed(|| dismissal(number, location)), was_dismissed);
        }

        let path = env::temp_dir().join(kinesis_stream_testing::unique("redrive"));
        fs::copy(data.join("redrive-1.log"), &path).unwrap();
        let mut journal = RedriveLog::open(&path).unwrap();
        journal.append(dismissal("3", dismissed), RedriveStatus::Dismissed).unwrap();
        journal.close().unwrap();
        let written = fs::read_to_string(&path).unwrap();
        fs::remove_file(path).unwrap();
        assert!(written.lines().eq(fs::read_to_string(data.join("redrive-2.log")).unwrap().lines()), "{written}");
    }

    /// The key of each letter is its last mark.
    #[test]
    fn the_file_of_a_release_says_which_of_its_letters_are_due() {
        let release = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/data/releases/61715a1");
        let journal = RedriveLog::read(&release.join("redrive-dead.log")).unwrap();
        let letters: HashMap<String, String> =
            serde_json::from_slice(&fs::read(release.join("letters-json.json")).unwrap()).unwrap();
        let table = [
            ("published", false, false),
            ("refused", true, false),
            ("sending", true, true),
            ("untouched", true, false),
        ];
        for (key, is_due, was_in_flight) in table {
            let data = aws_smithy_types::base64::decode(&letters[key]).unwrap();
            let letter = kinesis_stream::DeadLetter::parse(key, data).unwrap();
            let id = RedriveId::new(letter.record(), "stream", Some(1_767_225_600_250));
            assert_eq!((journal.needs_publish(id), journal.was_in_flight(id)), (is_due, was_in_flight), "{key}");
            assert_eq!(journal.earlier_runs.get(&id).map_or("untouched", |mark| mark.as_str()), key);
        }
    }

    #[test]
    fn a_file_that_is_cut_off_anywhere_keeps_its_whole_lines() {
        let id = format!("{:032x}", 7);
        let text = format!("{FORMAT_HEADER}\nsending {id}\npublished {id}\n");
        for end in 0..=text.len() {
            let (marks, length) = parse(&text.as_bytes()[..end]).unwrap();
            let expected = [None, None, Some(&RedriveStatus::Sending), Some(&RedriveStatus::Published)]
                [text[..end].matches('\n').count()];
            assert_eq!(
                (marks.get(&RedriveId(7)), length),
                (expected, text[..end].rfind('\n').map_or(0, |at| at as u64 + 1))
            );
        }
    }

    #[test]
    fn a_file_that_is_not_understood_is_refused() {
        let damaged = format!("{FORMAT_HEADER}\npublished 12\n");
        for (text, cause) in
            [("notes", "its format"), ("kinesis-stream-redrive/3\n", "its format"), (&damaged, "line 2")]
        {
            assert!(parse(text.as_bytes()).unwrap_err().to_string().starts_with(cause), "{text}");
        }
    }
}
