//! What must hold for a mark of any content.

use super::{AckMark, AggregateMode, Checkpoint, LAST_LIMIT, MarkBasis, USUAL_LIMIT, VERSION, encode};

/// Gives these groups a valid checksum. If they can be read, a mark that passes them on agrees on each record.
pub(crate) fn check(groups: &str) {
    let basis =
        MarkBasis { shard: &"a".into(), checkpoint: &Checkpoint::Since(0), aggregates: AggregateMode::YieldError };
    assert!(AckMark::decode(&format!("{groups}!"), basis).is_none());
    let Some(mark) = AckMark::decode(&basis.seal(&format!("{VERSION}1 {groups} 0")), basis) else { return };
    for limit in [USUAL_LIMIT, LAST_LIMIT] {
        let Some(text) = encode(basis, u64::MAX, 0, mark.runs.iter().copied(), limit).mark else { continue };
        assert!(text.as_str().len() <= limit);
        let copy = AckMark::decode(text.as_str(), basis).expect("a mark that was written can be read");
        assert_eq!(copy.settled + copy.cut, mark.settled);
        for run in mark.runs.iter().chain(&copy.runs).filter(|run| run.end <= copy.end()) {
            assert_eq!(copy.runs_from(run.end - 1)[0].is_settled, mark.runs_from(run.end - 1)[0].is_settled);
        }
    }
}
