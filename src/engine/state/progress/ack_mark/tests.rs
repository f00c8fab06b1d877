use std::sync::LazyLock;

use kinesis_stream_seeds::{ReplayHint, Rng, seeds};

use super::*;
use crate::lease::{LeaseKey, Seen};

/// Of the records 4960 to 5062, all but 4960, 5060 and 5061 are settled. Computed from `docs/formats.md` alone.
const FIXTURE: &str = "acks/1 7 b:1216a1bca436,3VcB:05c7ac946880 0 6e4f214be616";

static SHARD: LazyLock<ShardId> = LazyLock::new(|| "shardId-000000000000".into());
static CHECKPOINT: LazyLock<Checkpoint> = LazyLock::new(|| Checkpoint::After("4959".into()));

fn basis() -> AckMarkContext<'static> {
    AckMarkContext { shard: &SHARD, checkpoint: &CHECKPOINT, aggregates: AggregateMode::YieldError }
}

fn number(offset: u64) -> ExtendedSequenceNumber {
    (4_960 + offset).to_string().into()
}

fn encoded(settled: &[bool], limit: usize) -> EncodedAckMark {
    let numbers: Vec<_> = (0..settled.len() as u64).map(number).collect();
    let run =
        |at: usize| AckRun { end: at as u64 + 1, is_settled: settled[at], last: RunEndRecord::Number(&numbers[at]) };
    encode(basis(), 7, 0, (0..settled.len()).map(run), limit)
}

/// Which records are settled, as far as anchors confirm it to a reader that lacks the first `expired` records.
fn confirmed(mark: &AckMark, expired: u64) -> Vec<bool> {
    let mut confirmed = Vec::new();
    let mut unconfirmed = Vec::new();
    for offset in 0..mark.end() {
        if let AckMarkMatch::Listed { is_settled, is_verified } = mark.compare(offset, &number(offset + expired)) {
            unconfirmed.push(is_settled);
            if is_verified {
                confirmed.append(&mut unconfirmed);
            }
        }
    }
    confirmed
}

// A17
#[test]
fn the_first_format_is_written_and_read() {
    let settled: Vec<_> = (0..103).map(|offset| ![0, 100, 101].contains(&offset)).collect();
    assert_eq!(encoded(&settled, MAX_MARK_BYTES).mark.unwrap().as_str(), FIXTURE);
    assert_eq!(confirmed(&AckMark::decode(FIXTURE, basis()).unwrap(), 0), settled);
}

// A17
#[test]
fn a_mark_lists_a_prefix_of_the_truth_within_its_limit_and_confirms_no_other_records() {
    for seed in seeds(200) {
        let _names = ReplayHint(seed);
        let mut rng = Rng(seed);
        let odds = *rng.pick(&[2, 5, 30, 500]);
        let is_inverted = rng.one_in(4);
        let settled: Vec<_> = (0..rng.below(8_000)).map(|_| rng.one_in(odds) == is_inverted).collect();
        let limit = *rng.pick(&[MAX_MARK_BYTES, MAX_FINAL_MARK_BYTES]);
        let EncodedAckMark { mark, truncated } = encoded(&settled, limit);
        assert_eq!(mark.is_some(), settled.contains(&true));
        let Some(text) = mark.as_ref().map(QuietMark::as_str) else { continue };
        assert!(text.len() <= limit && (truncated == 0 || text.len() > limit - MAX_TRAILER_BYTES), "{text}");
        let mark = AckMark::decode(text, basis()).unwrap();
        let listed = confirmed(&mark, 0);
        assert!(settled.starts_with(&listed));
        assert_eq!(settled[listed.len()..].iter().filter(|is_settled| **is_settled).count() as u64, truncated);
        assert!(confirmed(&mark, 1 + rng.below(3)).is_empty());
        fuzz::check(text.split(' ').nth(2).unwrap());
    }
}

// A17
#[test]
fn the_documented_number_of_gaps_fits() {
    for (limit, gaps) in [(MAX_MARK_BYTES, 90), (MAX_FINAL_MARK_BYTES, 900)] {
        let settled: Vec<_> = (0..gaps * 100).map(|offset| offset % 100 != 0).collect();
        assert_eq!(encoded(&settled, limit).truncated, 0);
    }
}

// A17
#[test]
fn a_text_that_is_truncated_or_changed_or_has_another_basis_is_not_read() {
    for at in 0..FIXTURE.len() {
        assert!(AckMark::decode(&FIXTURE[..at], basis()).is_none());
        for other in ["", "Z", "z", "99", "é"] {
            assert!(AckMark::decode(&format!("{}{other}{}", &FIXTURE[..at], &FIXTURE[at + 1..]), basis()).is_none());
        }
    }
    let others = [
        AckMarkContext { shard: &"shardId-000000000001".into(), ..basis() },
        AckMarkContext { checkpoint: &Checkpoint::At("4959".into()), ..basis() },
    ];
    assert!(others.iter().all(|other| AckMark::decode(FIXTURE, *other).is_none()));
    let overflows = ["999999999999999999B:1", "700000000000000000B700000000000000000B:1"];
    for groups in ["", "B", "B:", "A:1", "B:1,:2", "B3:1", "é:1"].iter().chain(&overflows) {
        assert!(
            AckMark::decode(&basis().append_checksum(&format!("acks/1 7 {groups} 0")), basis()).is_none(),
            "{groups}"
        );
    }
}

// A17
#[test]
fn a_mark_of_whole_records_is_read_in_every_mode_and_any_other_only_in_its_own() {
    let modes = [AggregateMode::YieldError, AggregateMode::Deliver, AggregateMode::DiscardForeign];
    let (body, _) = FIXTURE.rsplit_once(' ').unwrap();
    for (written, read) in modes.into_iter().flat_map(|written| modes.map(|read| (written, read))) {
        let text = AckMarkContext { aggregates: written, ..basis() }.append_checksum(body);
        let is_read = AckMark::decode(&text, AckMarkContext { aggregates: read, ..basis() }).is_some();
        assert_eq!(is_read, written == read || written == AggregateMode::YieldError, "{written:?}, {read:?}");
    }
}

// A17
#[test]
fn only_the_mark_of_the_last_owner_counts() {
    for (epoch, is_foreign, counts) in [(7, false, true), (8, false, false), (6, false, false), (7, true, false)] {
        let row = Lease::new(LeaseKey::new("c", "s", "a"), Seen::new(epoch, 1)).with_quiet(Some(FIXTURE.into()));
        assert_eq!(from_last_owner(&Lease { is_foreign, ..row }).is_some(), counts, "{epoch}, {is_foreign}");
    }
}
