//! Orderings that the planner must survive, without a runtime.

use super::*;
use crate::{
    client::kinesis::ListedShard,
    lease::{Lease, LeaseKey, Seen},
    position::{Checkpoint, Position},
};

/// A planner with a forced start, on a parent `p` with the children `b` and `c`.
struct Driven {
    planner: Planner,
    now: Instant,
    /// What the last pass answered.
    verdict: Option<StartDecision>,
}

impl Driven {
    fn new(forced: Position) -> Self {
        let now = Instant::now();
        let identity = SubscriptionIdentity { consumer: "c".into(), stream: "s".into(), owner: "me".into() };
        let [initial, forced] = [Position::Latest, forced].map(|position| ResolvedStart::new(position, false, 9));
        let starts = PlannerStart { created: None, origin: None, initial, forced: Some(forced), stop: None };
        let mut planner = Planner::new(identity, Settings::default(), starts, now);
        let shard = |id: &str, parents: &[&str]| {
            let parents = parents.iter().map(|parent| ShardId::from(*parent)).collect();
            (ListedShard { id: id.into(), parents, closed: id == "p", hash_keys: None }, now)
        };
        let shards = Some(vec![shard("p", &[]), shard("b", &["p"]), shard("c", &["p"])]);
        planner.handle(
            PlannerInput::Listed(ListingResult { started_at: now, created: None, shards }),
            &LocalState::default(),
            now,
        );
        Self { planner, now, verdict: None }
    }

    /// Plays one pass over these rows, as in `p=end b=5@peer`. The steps of the shard `failing` fail. Returns the
    /// rounds of steps; `!` marks a shard that is read.
    fn pass(&mut self, rows: &str, failing: &str) -> String {
        let row = |word: &str| {
            let (row, owner) = word.split_once('@').map_or((word, None), |(row, owner)| (row, Some(owner.into())));
            let (shard, at) = row.split_once('=').unwrap();
            let checkpoint = if at == "end" { Checkpoint::ShardEnd } else { Checkpoint::After(at.parse().unwrap()) };
            Lease::new(LeaseKey::new("c", "s", shard), Seen::new(1, 1))
                .with_owner(owner)
                .with_checkpoint(Some(checkpoint))
        };
        let (mut rounds, mut inputs) = (Vec::new(), vec![PlannerInput::Timeout]);
        while let Some(input) = inputs.pop() {
            self.planner.handle(input, &LocalState::default(), self.now);
            while let Some(action) = self.planner.poll_action() {
                match action {
                    PlannerAction::ReadRows(_) => {
                        inputs.push(PlannerInput::RowsRead(Ok(rows.split_whitespace().map(row).collect())));
                    }
                    PlannerAction::Open(steps) => {
                        rounds.extend(
                            Some(steps.iter().map(text).collect::<Vec<_>>().join(" ")).filter(|t| !t.is_empty()),
                        );
                        inputs
                            .push(PlannerInput::Opened(steps.into_iter().map(|step| outcome(step, failing)).collect()));
                    }
                    PlannerAction::EndPass => inputs.push(PlannerInput::PassEnded),
                    PlannerAction::ApplyStartDecision(verdict) => self.verdict = Some(verdict),
                    _ => {}
                }
            }
        }
        self.now += Duration::from_secs(3);
        rounds.join(", ")
    }
}

fn text(step: &OpenStep) -> String {
    let place = step.position.checkpoint.to_string().replace("since ", "").replace(" ms", "");
    format!("{}={place}{}", step.shard.id, if step.reader.is_some() { "!" } else { "" })
}

fn outcome(step: OpenStep, failing: &str) -> (OpenStep, OpenOutcome) {
    let outcome = if step.shard.id.as_str() == failing {
        OpenOutcome::Unconfirmed(StoreError::new("down"))
    } else {
        OpenOutcome::Done
    };
    (step, outcome)
}

// R6, H1
#[test]
fn a_reset_writes_parents_first_and_leaves_the_line_of_a_peer() {
    let record = || Position::After("b".into(), "3".into());
    let table = [
        (Position::Horizon, "p=end b=5 c=6", "p=0!, b=0 c=0"),
        (Position::Horizon, "", "p=0!, b=0 c=0"),
        (Position::Horizon, "p=end b=5@peer c=6", "p=0!, c=0"),
        (Position::Latest, "p=end b=5 c=6", "b=9! c=9!"),
        (Position::Latest, "p=4", "p=SHARD_END, b=9! c=9!"),
        (Position::Latest, "p=4@peer", ""),
        (record(), "p=end b=5 c=6", "b=after 3! c=after 6!"),
    ];
    for (position, rows, expected) in table {
        let mut driven = Driven::new(position.clone());
        assert_eq!(driven.pass(rows, ""), expected, "{position:?}, {rows}");
        assert_eq!(driven.verdict, Some(StartDecision::Started), "{position:?}, {rows}");
    }
}

// R6, L5
#[test]
fn a_start_waits_for_a_parent_whose_write_fails_and_moves_no_child_before_it() {
    let mut driven = Driven::new(Position::Horizon);
    assert_eq!((&*driven.pass("p=end b=5 c=6", "p"), driven.verdict), ("p=0!", Some(StartDecision::Retry)));
    assert_eq!((&*driven.pass("p=end b=5 c=6", ""), driven.verdict), ("p=0!, b=0 c=0", Some(StartDecision::Started)));
}

// R6, E5
#[test]
fn the_unread_children_of_a_peer_stay_where_they_are_when_it_releases_their_parent() {
    let mut driven = Driven::new(Position::Latest);
    assert_eq!(driven.pass("p=4@peer", ""), "");
    assert_eq!(driven.pass("p=end", ""), "b=0! c=0!");
}
