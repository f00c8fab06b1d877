//! The state that a sink stores for each shard, and its text format. This module does no I/O.
//!
//! **A claim stores the epoch and the sink's random writer id.** The id fences a second process with the same epoch,
//! which a lease store can hand out if it loses a write.
//!
//! **The text is JSON,** so that a state truncated by its column fails to parse instead of being read as an earlier
//! position.

use serde_json::{Value, json};

use crate::{
    position::{
        resume::{SinkClaim, SinkKey},
        sink::progress::{PositionUpdate, SinkProgress},
    },
    types::sink_position::SinkPosition,
};

const FORMAT: &str = "kinesis-sink-state/1";

/// The state that the database stores for a key. The default value is the state of a new row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowState {
    pub(crate) epoch: u64,
    /// The writer id of the sink that has claimed the row.
    pub(crate) writer: Option<String>,
    pub(crate) arn: Option<String>,
    pub(crate) progress: SinkProgress,
    /// The [marker](super::marker) of an open transaction. Release 0.1.4 ignores and drops this field.
    pub(crate) marker: Option<String>,
}

impl RowState {
    /// Parses the text stored for `key`, and checks that it belongs to the key's shard and stream ARN. An empty text is
    /// a new row. The error message gives the cause and the remedy.
    pub(crate) fn parse(text: &str, key: &SinkKey) -> Result<Self, String> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let malformed = "its state is malformed: the column must keep a text of 4,000 bytes unchanged";
        let fields: Value = serde_json::from_str(text).map_err(|_| malformed)?;
        if fields["format"] != FORMAT {
            return Err(format!("its format is not {FORMAT}: use the version of kinesis-stream that wrote the row"));
        }
        let field = |name| match fields.get(name) {
            Some(Value::Null) => Ok(None),
            Some(Value::String(text)) => Ok(Some(text.as_str())),
            _ => Err(malformed),
        };
        let position = field("position")?.map(str::parse::<SinkPosition>).transpose();
        let position = position.map_err(|malformed| malformed.to_string())?;
        if position.as_ref().is_some_and(|position| *position.shard() != key.shard) {
            return Err("its position is of another shard: the key of the table needs the shard".into());
        }
        let arn = field("arn")?;
        if arn.is_some() && arn != key.arn.as_deref() {
            return Err("its `arn` is of a stream in another region or account: give that stream its own table".into());
        }
        Ok(Self {
            epoch: fields["epoch"].as_u64().ok_or(malformed)?,
            writer: field("writer")?.map(Into::into),
            arn: arn.map(Into::into),
            progress: SinkProgress::parse(position, field("marks")?.unwrap_or_default()),
            marker: fields["open"].as_str().map(Into::into),
        })
    }

    /// Serializes the state to the JSON text that is stored in the row.
    pub(crate) fn to_json(&self) -> String {
        let Self { epoch, writer, arn, progress, marker } = self;
        let (position, marks) = (progress.position.as_ref().map(ToString::to_string), progress.encode_marks());
        let mut fields = json!({
            "format": FORMAT, "epoch": epoch, "writer": writer, "arn": arn, "position": position, "marks": marks
        });
        if let Some(marker) = marker {
            fields["open"] = marker.as_str().into();
        }
        fields.to_string()
    }

    /// Returns the state after `writer` claims the row with `epoch`, or `None` if the row holds a higher epoch.
    pub(super) fn after_claim(&self, key: &SinkKey, epoch: u64, writer: &str) -> Option<Self> {
        let (writer, arn) = (Some(writer.into()), key.arn.as_deref().map(Into::into));
        (self.epoch <= epoch).then(|| Self { epoch, writer, arn, ..self.clone() })
    }

    pub(super) fn is_claimed_by(&self, epoch: u64, writer: &str) -> bool {
        self.epoch == epoch && self.writer.as_deref() == Some(writer)
    }

    /// Returns the state after applying `update`. Returns `None` if `writer` does not hold the claim with the update's
    /// epoch, or if the row is behind the position that it was known to hold.
    pub(super) fn after_position_update(&self, update: &PositionUpdate, writer: &str) -> Option<Self> {
        let progress = update.apply(&self.progress).filter(|_| self.is_claimed_by(update.epoch, writer))?;
        Some(Self { progress, ..self.clone() })
    }
}

impl From<RowState> for SinkClaim {
    fn from(state: RowState) -> Self {
        Self { epoch: Some(state.epoch), progress: state.progress }
    }
}

/// Fuzz target: checks that any text either fails to parse, or gives a state that survives a round trip.
#[cfg(fuzzing)]
pub(crate) fn fuzz(text: &str) {
    let key = SinkKey { consumer: "c".into(), stream: "s".into(), arn: Some("a".into()), shard: "a".into() };
    let marked = json!({"format": FORMAT, "epoch": 1, "writer": null, "arn": null, "position": null, "marks": text});
    for text in [text, &marked.to_string()] {
        if let Ok(state) = RowState::parse(text, &key) {
            assert_eq!(RowState::parse(&state.to_json(), &key), Ok(state));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Databases hold this text: a change means that version 1 is no longer read.
    const VERSION_1: &str = r#"{"arn":"arn:s","epoch":3,"format":"kinesis-sink-state/1","marks":"began/1 5; end/1 3.40 7","position":"a.3.40.9.0","writer":"me"}"#;

    fn key() -> SinkKey {
        SinkKey { consumer: "c".into(), stream: "s".into(), arn: Some("arn:s".into()), shard: "a".into() }
    }

    // Z6
    #[test]
    fn version_1_is_read_whole_and_written_unchanged() {
        let state = RowState::parse(VERSION_1, &key()).unwrap();
        assert!(state.is_claimed_by(3, "me") && state.progress.has_end());
        assert_eq!((state.progress.started_at, &state.progress.position), (Some(5), &"a.3.40.9.0".parse().ok()));
        let fields = |text: &str| serde_json::from_str::<Value>(text).unwrap();
        assert_eq!(fields(&state.to_json()), fields(VERSION_1));
        assert_eq!(RowState::parse("", &key()), Ok(RowState::default()));
    }

    // Z6
    #[test]
    fn a_mark_adds_a_field_to_version_1_and_changes_no_other() {
        let marked = VERSION_1.replace(r#""position""#, r#""open":"me.7.","position""#);
        let expected = RowState { marker: Some("me.7.".into()), ..RowState::parse(VERSION_1, &key()).unwrap() };
        assert_eq!(RowState::parse(&marked, &key()).as_ref(), Ok(&expected));
        assert_eq!(expected.to_json().parse::<Value>().unwrap(), marked.parse::<Value>().unwrap());
    }

    // Z6
    #[test]
    fn a_state_that_is_cut_off_newer_or_of_another_stream_is_refused() {
        let table = [
            ("state/1", "state/2", "the version of kinesis-stream"),
            (r#""arn:s""#, r#""arn:other""#, "another region or account"),
            ("a.3.40", "b.3.40", "another shard"),
            ("a.3.40.9.0", "9", "SHARD.EPOCH"),
            ("position", "place", "malformed"),
            (":3,", ":-3,", "malformed"),
        ];
        for (right, wrong, cause) in table {
            let refusal = RowState::parse(&VERSION_1.replace(right, wrong), &key()).unwrap_err();
            assert!(refusal.contains(cause), "{wrong}: {refusal}");
        }
        assert!((1..VERSION_1.len()).all(|end| RowState::parse(&VERSION_1[..end], &key()).is_err()));
    }

    // Z2
    #[test]
    fn a_claim_fences_lower_epochs_and_other_writers_of_its_own() {
        let state = RowState::parse(VERSION_1, &key()).unwrap();
        // The epoch and the writer of a claim, whether it holds, and whether a note of the first writer holds after it.
        for row @ (epoch, writer, holds, first_holds) in
            [(2, "you", false, true), (3, "me", true, true), (3, "you", true, false), (4, "me", true, false)]
        {
            let after = state.after_claim(&key(), epoch, writer).unwrap_or_else(|| state.clone());
            let noted = after.after_position_update(&PositionUpdate { epoch: 3, ..PositionUpdate::default() }, "me");
            assert_eq!((after.is_claimed_by(epoch, writer), noted.is_some()), (holds, first_holds), "{row:?}");
            assert_eq!(after.progress, state.progress);
        }
    }
}
