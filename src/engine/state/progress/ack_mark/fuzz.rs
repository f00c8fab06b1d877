//! Invariants that must hold for an `acks/1` mark with arbitrary content.

use super::{
    AckMark, AckMarkContext, AggregateMode, Checkpoint, MAX_FINAL_MARK_BYTES, MAX_MARK_BYTES, VERSION, encode,
};

/// Builds a mark with a valid checksum from `groups`. If that mark decodes, asserts that re-encoding it stays within
/// each size limit and preserves the state of every record that is still listed.
pub(crate) fn check(groups: &str) {
    let mark_context =
        AckMarkContext { shard: &"a".into(), checkpoint: &Checkpoint::Since(0), aggregates: AggregateMode::YieldError };
    assert!(AckMark::decode(&format!("{groups}!"), mark_context).is_none());
    let Some(mark) = AckMark::decode(&mark_context.append_checksum(&format!("{VERSION}1 {groups} 0")), mark_context)
    else {
        return;
    };
    for limit in [MAX_MARK_BYTES, MAX_FINAL_MARK_BYTES] {
        let Some(text) = encode(mark_context, u64::MAX, 0, mark.runs.iter().copied(), limit).mark else { continue };
        assert!(text.as_str().len() <= limit);
        let copy = AckMark::decode(text.as_str(), mark_context).expect("a mark that was written can be read");
        assert_eq!(copy.settled + copy.truncated, mark.settled);
        for run in mark.runs.iter().chain(&copy.runs).filter(|run| run.end <= copy.end()) {
            assert_eq!(copy.runs_from(run.end - 1)[0].is_settled, mark.runs_from(run.end - 1)[0].is_settled);
        }
    }
}
