use std::collections::BTreeSet;

use proptest::prelude::*;

use super::{entries::MERGE_SLACK, *};

fn number(n: u64) -> ExtendedSequenceNumber {
    ExtendedSequenceNumber::new(n.to_string(), 0)
}

fn delivered(tracker: &mut Tracker, count: u64) -> Vec<RecordId> {
    (0..count).map(|n| tracker.deliver(number(n), None, Instant::now())).collect()
}

fn mark(tracker: &Tracker) -> Option<String> {
    tracker.watermark().map(|mark| mark.number.to_string())
}

// A3
#[test]
fn the_watermark_covers_the_longest_settled_run_from_the_front() {
    let mut tracker = Tracker::default();
    let record_ids = delivered(&mut tracker, 5);
    assert!(tracker.settle(record_ids[1]));
    assert!(tracker.settle(record_ids[3]));
    assert_eq!(mark(&tracker), None);
    assert!(tracker.settle(record_ids[0]));
    assert_eq!(mark(&tracker).as_deref(), Some("1"));
    assert!(tracker.settle(record_ids[2]));
    assert_eq!(mark(&tracker).as_deref(), Some("3"));
    assert_eq!(tracker.unsettled_count(), 1);
    assert_eq!(tracker.oldest_unsettled().map(|(number, _)| number.to_string()).as_deref(), Some("4"));
}

// A3
#[test]
fn a_ticket_of_an_earlier_generation_changes_nothing() {
    let mut tracker = Tracker::default();
    let old = delivered(&mut tracker, 3);
    tracker.start_generation();
    let new = delivered(&mut tracker, 1);
    assert!(!tracker.settle(old[0]));
    assert!(!tracker.nack(old[1]));
    assert_eq!(mark(&tracker), None);
    assert!(tracker.settle(new[0]));
    assert!(!tracker.settle(new[0]));
}

// A5, A7
#[test]
fn a_returned_record_stays_open_but_is_not_held() {
    let mut tracker = Tracker::default();
    let record_ids = delivered(&mut tracker, 2);
    assert!(tracker.nack(record_ids[0]));
    assert_eq!((tracker.unsettled_count(), tracker.in_flight_count()), (2, 1));
    assert!(tracker.settle(record_ids[1]));
    assert!(tracker.redeliver(record_ids[0]));
    assert_eq!((tracker.unsettled_count(), tracker.in_flight_count()), (1, 1));
    assert!(tracker.settle(record_ids[0]));
    assert_eq!(mark(&tracker).as_deref(), Some("1"));
}

// A12
#[test]
fn the_gap_of_a_stage_is_the_first_open_record_that_has_not_reached_it() {
    let (first, second) = (ResequenceStage::DELIVERED.next(), ResequenceStage::DELIVERED.next().next());
    // A step and its record; the gaps of both stages after it.
    let table = [
        ('1', 1, Some(0), Some(0)),
        ('1', 0, Some(2), Some(0)),
        ('s', 2, Some(3), Some(0)),
        ('2', 0, Some(3), Some(1)),
        ('1', 3, None, Some(1)),
        ('n', 0, Some(0), Some(0)),
        ('2', 0, None, Some(1)),
        ('s', 1, None, Some(3)),
        ('2', 3, None, None),
    ];
    let mut tracker = Tracker::default();
    let record_ids = delivered(&mut tracker, 4);
    for row @ (step, record, of_first, of_second) in table {
        match step {
            's' => assert!(tracker.settle(record_ids[record])),
            'n' => tracker.reset_stage(record_ids[record], ResequenceStage::DELIVERED, false),
            _ => _ = tracker.reach_stage(record_ids[record], if step == '1' { first } else { second }),
        }
        let gaps = [first, second].map(|stage| tracker.first_gap(stage).map(|gap| gap.record_id.offset));
        assert_eq!(gaps, [of_first, of_second], "{row:?}");
    }
}

// A5
#[test]
fn one_stuck_record_bounds_the_span_and_costs_a_few_entries() {
    let mut tracker = Tracker::default();
    let stuck = tracker.deliver(number(0), None, Instant::now());
    for n in 1..MAX_SPAN {
        assert!(tracker.has_capacity(10));
        let record_id = tracker.deliver(number(n), None, Instant::now());
        tracker.settle(record_id);
    }
    assert!(!tracker.has_capacity(10));
    assert!(tracker.entries.len() < 3 * MERGE_SLACK, "{} entries", tracker.entries.len());
    tracker.settle(stuck);
    assert_eq!(tracker.watermark().map(|mark| mark.end_offset), Some(MAX_SPAN));
    assert!(tracker.has_capacity(10));
}

#[derive(Clone, Debug)]
enum Step {
    Deliver,
    Settle(prop::sample::Index),
    GiveBack(prop::sample::Index),
    Again(prop::sample::Index),
    Begin,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let pick = any::<prop::sample::Index>;
    let step = prop_oneof![
        40 => Just(Step::Deliver),
        40 => pick().prop_map(Step::Settle),
        8 => pick().prop_map(Step::GiveBack),
        8 => pick().prop_map(Step::Again),
        1 => Just(Step::Begin),
    ];
    prop::collection::vec(step, 0..600)
}

/// What the tracker should report, computed the slow way.
#[derive(Default)]
struct Model {
    tickets: Vec<RecordId>,
    first: usize,
    settled: BTreeSet<usize>,
    nacked: BTreeSet<usize>,
}

impl Model {
    fn run(&self) -> usize {
        (self.first..self.tickets.len()).take_while(|index| self.settled.contains(index)).count()
    }

    fn counts(&self, index: usize) -> bool {
        index >= self.first && !self.settled.contains(&index)
    }

    fn apply(&mut self, tracker: &mut Tracker, step: &Step) {
        let pick = |index: &prop::sample::Index| (!self.tickets.is_empty()).then(|| index.index(self.tickets.len()));
        match step {
            Step::Deliver => {
                let offset = u64::try_from(self.tickets.len()).unwrap();
                self.tickets.push(tracker.deliver(number(offset), None, Instant::now()));
            }
            Step::Settle(index) => {
                let Some(index) = pick(index) else { return };
                let was_open = self.counts(index);
                assert_eq!(tracker.settle(self.tickets[index]), was_open);
                if was_open {
                    self.settled.insert(index);
                    self.nacked.remove(&index);
                }
            }
            Step::GiveBack(index) => {
                let Some(index) = pick(index) else { return };
                assert_eq!(tracker.nack(self.tickets[index]), self.counts(index));
                if self.counts(index) {
                    self.nacked.insert(index);
                }
            }
            Step::Again(index) => {
                let Some(index) = pick(index) else { return };
                assert_eq!(tracker.redeliver(self.tickets[index]), self.counts(index));
                self.nacked.remove(&index);
            }
            Step::Begin => {
                tracker.start_generation();
                *self =
                    Self { first: self.tickets.len(), tickets: std::mem::take(&mut self.tickets), ..Self::default() };
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kinesis_stream_seeds::cases(256)))]
    // A3, A5: never passes an unsettled record, never moves back within a generation, bounds hold
    #[test]
    fn any_order_of_settling_redelivery_and_generations_keeps_the_bounds(steps in steps()) {
        let mut tracker = Tracker::default();
        let mut model = Model::default();
        let mut before = (tracker.generation(), 0);
        for step in &steps {
            model.apply(&mut tracker, step);
            prop_assert_eq!(tracker.find_inconsistency(), None);
            let run = model.run();
            let upto = tracker.watermark().map_or(0, |mark| mark.end_offset);
            prop_assert_eq!(upto, u64::try_from(run).unwrap());
            if run > 0 {
                prop_assert_eq!(mark(&tracker), Some((model.first + run - 1).to_string()));
            }
            let now = (tracker.generation(), upto);
            prop_assert!(now >= before, "moved back from {before:?} to {now:?}");
            before = now;
            let open = model.tickets.len() - model.first - model.settled.len();
            prop_assert_eq!(tracker.unsettled_count(), open);
            prop_assert_eq!(tracker.in_flight_count(), open - model.nacked.len());
            prop_assert_eq!(tracker.entries().oldest_by_nack_state(true).is_some(), !model.nacked.is_empty());
            prop_assert_eq!(tracker.entries().oldest_by_nack_state(false).is_some(), tracker.in_flight_count() > 0);
            prop_assert!(tracker.entries.len() <= 3 * open + 2 * MERGE_SLACK + 2);
        }
    }
}
