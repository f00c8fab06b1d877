//! Passes through the dead letters, and publishes those that are meant.

use std::{collections::BTreeMap, fmt, pin::pin};

use kinesis_stream::{DeadLetter, prelude::*};
use kinesis_stream_support::programs::Failure;

use crate::filter::Filter;

/// How many keys are published at once.
const AT_ONCE: usize = 64;

/// What became of a record of the dead-letter stream.
enum Passed {
    /// It is meant: where it came from, and why it was given up.
    Selected {
        stream: String,
        reason: String,
    },
    NotSelected,
    /// It has the mark of a dead letter, but is damaged, lacks its payload or is in an unknown format.
    Unreadable,
    NoDeadLetter,
}

/// How many records there were.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    /// Those that are meant, by stream and reason.
    pub(crate) selected: BTreeMap<(String, String), usize>,
    pub(crate) not_selected: usize,
    pub(crate) unreadable: usize,
    pub(crate) no_dead_letters: usize,
}

/// Reads all dead letters. With a publisher, publishes those that the filter selects. It ends at the first record that
/// cannot be read or published; the next run continues there.
pub(crate) async fn pass(
    letters: Subscription,
    filter: &Filter,
    publisher: Option<&Publisher>,
) -> Result<Summary, Failure> {
    let mut summary = Summary::default();
    let letters = letters.err_into::<Failure>();
    // Keeps the order of each key: a dead letter has the key of its record.
    let passed = letters.buffer_by_key(AT_ONCE, async |letter| pass_one(letter, filter, publisher).await);
    let mut passed = pin!(passed);
    while let Some(passed) = passed.try_next().await? {
        match passed {
            Passed::Selected { stream, reason } => *summary.selected.entry((stream, reason)).or_default() += 1,
            Passed::NotSelected => summary.not_selected += 1,
            Passed::Unreadable => summary.unreadable += 1,
            Passed::NoDeadLetter => summary.no_dead_letters += 1,
        }
    }
    Ok(summary)
}

async fn pass_one(delivery: Delivery, filter: &Filter, publisher: Option<&Publisher>) -> Result<Passed, Failure> {
    let letter = match DeadLetter::try_from(&delivery) {
        Ok(letter) if !letter.has_payload() && filter.selects(&letter) => {
            Err("the letter lacks its payload, which `kinesis-stream redrive` can fetch".to_owned())
        }
        parsed => parsed.map_err(|error| error.to_string()),
    };
    let passed = match letter {
        Ok(letter) if filter.selects(&letter) => {
            let stream = letter.record().stream().to_owned();
            if let Some(publisher) = publisher {
                publisher.publish(&stream, letter.original()).await?;
            }
            Passed::Selected { stream, reason: letter.reason().to_owned() }
        }
        Ok(_) => Passed::NotSelected,
        Err(_) if !is_marked(&delivery) => Passed::NoDeadLetter,
        Err(_) if publisher.is_none() || filter.skip_unreadable => Passed::Unreadable,
        // A commit would hide it from every later run, also of a version that can read it.
        Err(error) => {
            let (shard, number) = (delivery.shard(), delivery.sequence_number());
            let problem = format!("record {number} of {shard}: {error}; --skip-unreadable passes over it");
            delivery.nack();
            return Err(problem.into());
        }
    };
    // Only now: if the program ends before this, the next run publishes the record again.
    delivery.commit().await?;
    Ok(passed)
}

/// Whether the record has the text that dead letters of every format have.
fn is_marked(delivery: &Delivery) -> bool {
    const MARK: &str = "kinesis-dead-letter";
    delivery.headers().iter().any(|(name, _)| name.starts_with(MARK))
        || String::from_utf8_lossy(delivery.payload()).contains(MARK)
}

impl Summary {
    /// How many dead letters are meant.
    pub(crate) fn count(&self) -> usize {
        self.selected.values().sum()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for ((stream, reason), count) in &self.selected {
            // A reason may hold control characters, which a terminal would obey.
            writeln!(f, "{count:>8}  {stream}  {}", reason.escape_debug())?;
        }
        writeln!(f, "{:>8}  selected, {} others", self.count(), self.not_selected)?;
        if self.unreadable > 0 {
            writeln!(f, "{:>8}  dead letters cannot be read", self.unreadable)?;
        }
        if self.no_dead_letters > 0 {
            writeln!(f, "{:>8}  records are no dead letters", self.no_dead_letters)?;
        }
        Ok(())
    }
}
