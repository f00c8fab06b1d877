//! Chooses the leases to request from other instances, so that all instances have about the same share. The logic is
//! pure: callers pass the time in.
//!
//! There is no leader. Every instance reads the same rows and applies the same rules to itself. A request is written to
//! the lease row, so any instance that reads the row afterwards counts the shard toward the requester's share.
//!
//! **Balancing by lease count.** While another instance holds at least two more leases than this instance, this
//! instance requests the first shard of the instance with the most leases. A requested shard counts toward the
//! requester. All instances choose in the same order, so two concurrent requests target the same row, where the
//! conditional write lets only one succeed. A difference of one lease moves nothing, so the fleet converges, and adding
//! an instance causes only as many moves as the new instance receives shards.
//!
//! **Across streams** (E7). A difference of one lease does move a shard if its owner has at least two more leases
//! summed over all streams. Such a move leaves the stream as even as before, so it never conflicts with the first rule,
//! even if some instances apply only the first rule. An instance sums over the streams that it reads, so it counts all
//! of its own leases and never overcounts a peer's. Each such move therefore makes the totals more even, and the fleet
//! converges.
//!
//! **By throughput** (E8). A shard moves if its owner's load, summed over all streams, exceeds by a margin the load
//! that this instance would have after the move. Each move lowers the sum of the squared loads, so the fleet converges.
//! A shard whose load exceeds a whole share ends up alone on its instance and stays there. Shards are never swapped.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tokio::time::{Duration, Instant};

use crate::{
    engine::{
        coordination::expiry::UnobservedTime,
        state::service::siblings::{LeaseShare, LeaseShares},
    },
    lease::Lease,
    types::id::ShardId,
};

/// A shard that a live instance holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldShard<'a> {
    pub(crate) shard: &'a ShardId,
    pub(crate) owner: &'a str,
    pub(crate) request: HandOverRequest<'a>,
    pub(crate) load: u64,
}

/// The state of the hand-over request for a held shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HandOverRequest<'a> {
    /// No instance has requested the shard, and this instance may request it.
    Requestable,
    /// The named instance has requested the shard, which counts toward that instance's share.
    By(&'a str),
    /// The shard cannot move to this instance: its owner did not release it on request, its owner is another client
    /// such as the KCL, or this instance would not take it if it were free.
    Unmovable,
}

/// The quantity that balancing evens out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BalanceBy {
    Leases,
    /// Balances by load. The value is the margin, in percent.
    Load(u64),
}

/// Converts the weight stored in a lease row to the shard's load.
///
/// Every shard has a small base load, which spreads idle shards evenly and keeps a few records from triggering a move.
/// A row can contain any value, so the weight is capped at a level that no real shard reaches.
pub(crate) fn load_from_weight(weight: u64) -> u64 {
    512 + weight.min(1 << 30)
}

/// Every instance's share of one stream, as seen by this instance.
#[derive(Clone, Debug)]
pub(crate) struct Balance<'a> {
    me: &'a str,
    shares: BTreeMap<&'a str, LeaseShare>,
    /// For each owner, the shards that this instance may request, with their loads.
    movable: BTreeMap<&'a str, BTreeMap<&'a ShardId, u64>>,
    /// Each instance's share, summed over the other streams.
    other_streams: &'a LeaseShares,
}

impl<'a> Balance<'a> {
    /// Computes every instance's share of one stream (its lease count and load) from the `held` shards, as the basis
    /// for choosing the leases to request. A requested shard counts toward its requester, not its owner.
    ///
    /// `own` is the share that the instance `me` holds or is about to hold, excluding the shards in `held` that it has
    /// requested.
    pub(crate) fn new(me: &'a str, own: LeaseShare, held: &[HeldShard<'a>], other_streams: &'a LeaseShares) -> Self {
        let mut balance = Self { me, shares: BTreeMap::from([(me, own)]), movable: BTreeMap::new(), other_streams };
        for held in held {
            balance.shares.entry(held.owner).or_default();
            let requester = match held.request {
                HandOverRequest::By(requester) => requester,
                HandOverRequest::Requestable | HandOverRequest::Unmovable => held.owner,
            };
            let share = balance.shares.entry(requester).or_default();
            *share = *share + LeaseShare { leases: 1, load: held.load };
            if held.request == HandOverRequest::Requestable && held.owner != me {
                balance.movable.entry(held.owner).or_default().insert(held.shard, held.load);
            }
        }
        balance
    }

    /// Reassigns shards to this instance until it has its fair share or `max_leases` leases. Returns the reassigned
    /// shards, which the caller must request from their owners.
    pub(crate) fn rebalance(&mut self, measure: BalanceBy, max_leases: usize) -> Vec<&'a ShardId> {
        let mut to_request = Vec::new();
        while let Some((owner, shard)) = self.next_move(measure, max_leases) {
            let load = self.movable.get_mut(owner).and_then(|shards| shards.remove(shard)).unwrap_or(0);
            let moved = LeaseShare { leases: 1, load };
            self.shares.entry(owner).and_modify(|share| *share = *share - moved);
            self.shares.entry(self.me).and_modify(|share| *share = *share + moved);
            to_request.push(shard);
        }
        to_request
    }

    /// Returns the owner and id of the next shard to request, or `None` if this instance has reached `max_leases` or
    /// no movable shard would improve the balance.
    pub(crate) fn next_move(&self, measure: BalanceBy, max_leases: usize) -> Option<(&'a str, &'a ShardId)> {
        match measure {
            _ if self.shares[self.me].leases >= max_leases => None,
            BalanceBy::Leases => self.next_move_by_leases(),
            BalanceBy::Load(margin) => self.next_move_by_load(margin),
        }
    }

    /// Returns all instances with a share in any stream, and this instance's lease count over all streams. The
    /// rebalancer compares this result between planner passes: after a change, it evens out uneven loads without first
    /// waiting for the imbalance to last.
    pub(crate) fn members(&self) -> (BTreeSet<Arc<str>>, usize) {
        let here = self.shares.keys().map(|owner| Arc::from(*owner));
        (here.chain(self.other_streams.keys().cloned()).collect(), self.total_share(self.me).leases)
    }

    pub(crate) fn into_shares(self) -> LeaseShares {
        self.shares.into_iter().map(|(owner, share)| (owner.into(), share)).collect()
    }

    /// Returns the share of `owner`, summed over this stream and the other streams.
    fn total_share(&self, owner: &str) -> LeaseShare {
        self.shares[owner] + self.other_streams.get(owner).copied().unwrap_or_default()
    }

    /// Returns the owner and id of the next shard to request when balancing by lease count.
    ///
    /// An owner qualifies if it has at least two more leases than this instance in this stream, or one more in this
    /// stream and at least two more over all streams (E7). The qualifying owner with the most leases gives up its first
    /// movable shard.
    fn next_move_by_leases(&self) -> Option<(&'a str, &'a ShardId)> {
        let counts = |owner| (self.shares[owner].leases, self.total_share(owner).leases);
        let (mine, my_total) = counts(self.me);
        // An instance that has a load in any stream ignores the lease totals. Otherwise it would take a shard to even
        // out the totals, lose the shard to balancing by load, and request it again.
        let compares_totals = self.total_share(self.me).load == 0;
        let has_more =
            |(leases, total)| leases >= mine + 2 || compares_totals && leases > mine && total >= my_total + 2;
        let first_shards = self.movable.iter().filter_map(|(owner, shards)| Some((*owner, *shards.keys().next()?)));
        first_shards.filter(|(owner, _)| has_more(counts(owner))).min_by_key(|(owner, _)| Reverse(counts(owner)))
    }

    /// Returns the owner and id of the next shard to request when balancing by load.
    ///
    /// A shard qualifies if its owner's load exceeds, by more than `margin` percent, the load that this instance would
    /// have after the move. Picks the busiest owner with such a shard, and then the shard whose load is closest to half
    /// the difference between the two instances.
    fn next_move_by_load(&self, margin: u64) -> Option<(&'a str, &'a ShardId)> {
        let mine = self.total_share(self.me).load;
        let best = self.movable.iter().filter_map(|(owner, shards)| {
            let theirs = self.total_share(owner).load;
            let fitting = shards.iter().filter(|(_, load)| (mine + **load) * (100 + margin) < theirs * 100);
            let (shard, _) = fitting.min_by_key(|(_, load)| (theirs - mine).abs_diff(2 * **load))?;
            Some((theirs, *owner, *shard))
        });
        best.min_by_key(|(theirs, ..)| Reverse(*theirs)).map(|(_, owner, shard)| (owner, shard))
    }
}

/// The shards that this instance has requested and not yet received, each with its row's epoch and the time when the
/// request was first observed.
#[derive(Debug, Default)]
pub(crate) struct PendingHandOvers(BTreeMap<ShardId, (u64, Instant)>);

impl PendingHandOvers {
    /// Replaces the pending hand-over requests with the requests by `me` that the freshly read `rows` show, so that a
    /// request that the owner ignores can time out. While its row's epoch is unchanged, a request keeps its age, minus
    /// the `unobserved` time in which the lease table could not be read.
    pub(crate) fn observe(&mut self, rows: &[Lease], me: &Arc<str>, unobserved: UnobservedTime, now: Instant) {
        let open = rows.iter().filter(|row| row.wanted_by.as_ref() == Some(me) && row.owner.as_ref() != Some(me));
        let requests = open.map(|row| {
            let previous = self.0.get(&row.key.shard).filter(|(epoch, _)| *epoch == row.epoch);
            let since = previous.map_or(now, |(_, since)| unobserved.adjust_start(*since, now));
            (row.key.shard.clone(), (row.epoch, since))
        });
        self.0 = requests.collect();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether any request is younger than `timeout`, so that its owner may still release the shard.
    pub(crate) fn has_pending(&self, timeout: Duration, now: Instant) -> bool {
        self.0.values().any(|(_, since)| now < *since + timeout)
    }

    /// Returns whether the request for `shard` has been pending for at least `timeout`.
    pub(crate) fn is_overdue(&self, shard: &ShardId, timeout: Duration, now: Instant) -> bool {
        self.0.get(shard).is_some_and(|(_, since)| now >= *since + timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::{LeaseKey, Seen};

    const ALL: UnobservedTime = UnobservedTime::Partial(Duration::ZERO);

    /// A fleet as text: in `A:0,1>B,2! C:`, A holds the shards 0 to 2 and C holds none. B requested shard 1, and shard
    /// 2 cannot move.
    fn fleet(text: &str) -> Vec<(String, ShardId, String)> {
        let members = text.split_whitespace().flat_map(|member| {
            let (owner, shards) = member.split_once(':').unwrap();
            shards.split(',').filter(|shard| !shard.is_empty()).map(|shard| (owner.to_owned(), shard.to_owned()))
        });
        let held = members.map(|(owner, shard)| match shard.split_once('>') {
            Some((shard, requester)) => (owner, ShardId::new(shard), requester.to_owned()),
            None => (owner, ShardId::new(shard.trim_end_matches('!')), shard.matches('!').collect()),
        });
        held.collect()
    }

    fn held(fleet: &[(String, ShardId, String)]) -> Vec<HeldShard<'_>> {
        let held = fleet.iter().map(|(owner, shard, request)| HeldShard {
            shard,
            owner,
            request: match request.as_str() {
                "" => HandOverRequest::Requestable,
                "!" => HandOverRequest::Unmovable,
                requester => HandOverRequest::By(requester),
            },
            load: 0,
        });
        held.collect()
    }

    fn asks(me: &str, own: usize, max_leases: usize, text: &str) -> String {
        let fleet = fleet(text);
        let (own, elsewhere) = (LeaseShare { leases: own, load: 0 }, LeaseShares::new());
        let wanted = Balance::new(me, own, &held(&fleet), &elsewhere).rebalance(BalanceBy::Leases, max_leases);
        let wanted: Vec<&str> = wanted.into_iter().map(ShardId::as_str).collect();
        wanted.join(",")
    }

    // E7
    #[test]
    fn a_difference_of_one_moves_a_shard_only_if_that_evens_the_totals() {
        let (shard, [me, other]) = (ShardId::new("a"), ["me", "other"]);
        let held = [HeldShard { shard: &shard, owner: other, request: HandOverRequest::Requestable, load: 0 }];
        let holding = |leases| LeaseShare { leases, load: 0 };
        // This instance's leases of the stream, its leases elsewhere, those of the other one, and whether it asks.
        for (own, mine, others, asks) in [(0, 0, 0, false), (0, 0, 1, true), (0, 3, 3, false), (1, 0, 9, false)] {
            let elsewhere = LeaseShares::from([(me.into(), holding(mine)), (other.into(), holding(others))]);
            let mut balance = Balance::new(me, holding(own), &held, &elsewhere);
            let wanted = balance.rebalance(BalanceBy::Leases, usize::MAX);
            assert_eq!(
                (wanted.len(), balance.into_shares()[me].leases),
                (usize::from(asks), own + usize::from(asks)),
                "{own}, {elsewhere:?}"
            );
        }
    }

    // E5, D14
    #[test]
    fn an_instance_requests_the_shards_that_make_the_fleet_even() {
        const ANY: usize = usize::MAX;
        let table = [
            ("a newcomer takes half of one", "B", 0, ANY, "A:0,1,2,3,4,5,6,7", "0,1,2,3"),
            ("a requested shard counts as its own", "B", 0, ANY, "A:0>B,1>B,2,3,4,5,6,7", "2,3"),
            ("it has requested enough", "B", 0, ANY, "A:0>B,1>B,2>B,3>B,4,5,6,7", ""),
            ("a difference of one is even", "B", 0, ANY, "A:0,1,2 B:3,4", ""),
            ("a difference of two is not", "B", 0, ANY, "A:0,1,2,3 B:4,5", "0"),
            ("one shard stays where it is", "B", 0, ANY, "A:0", ""),
            ("the instance with the most gives", "C", 0, ANY, "A:0,1,2,3,4 B:5,6,7", "0,1"),
            ("several give in turn", "D", 0, ANY, "A:0,1,2,3 B:4,5,6,7 C:8,9", "0,4"),
            ("the instance with more requests nothing", "A", 0, ANY, "A:0,1,2,3 B:", ""),
            ("a shard that another requested counts for that one", "C", 0, ANY, "A:0>B,1>B,2>B,3,4,5", "3"),
            ("a requested shard cannot be requested again", "C", 0, ANY, "A:0>B,1>B,2>B", ""),
            ("a lease about to be taken counts", "B", 3, ANY, "A:0,1,2,3,4,5,6,7", "0,1"),
            ("never more than max_leases", "B", 0, 2, "A:0,1,2,3,4,5,6,7", "0,1"),
            ("at max_leases already", "B", 2, 2, "A:0,1,2,3,4,5,6,7", ""),
            ("a shard that cannot move is left alone", "B", 0, ANY, "A:0!,1!,2,3", "2,3"),
            ("no other instance", "A", 4, ANY, "", ""),
        ];
        for (what, me, own, max_leases, text, expected) in table {
            assert_eq!(asks(me, own, max_leases, text), expected, "{what}");
        }
    }

    // E8
    #[test]
    fn a_shard_moves_by_load_if_its_owner_had_more_than_the_requester_then_has() {
        // The loads of this instance, of it and of A elsewhere, the shards of A and B, and the loads that it requests.
        type Case = (&'static str, u64, [u64; 2], [&'static [u64]; 2], &'static [u64]);
        let table: [Case; 9] = [
            ("a hot shard, then the rest", 40, [0, 0], [&[200, 200, 200, 10], &[10, 10, 10, 10]], &[200, 10]),
            ("an even fleet", 230, [0, 0], [&[200, 10, 10, 10], &[200, 10, 10, 10]], &[]),
            ("within the margin", 210, [0, 0], [&[200, 10, 10, 10, 10, 10], &[]], &[]),
            ("a shard above a share stays", 0, [0, 0], [&[900], &[10]], &[]),
            ("its neighbours leave it", 20, [0, 0], [&[900, 10, 10], &[10, 10]], &[10, 10]),
            ("closest to half the difference", 0, [0, 0], [&[10, 30, 50, 10], &[]], &[50]),
            ("the busiest gives first", 0, [0, 0], [&[20, 20], &[50, 50]], &[50]),
            ("the owner's other streams count", 0, [0, 500], [&[100], &[]], &[100]),
            ("its own other streams count", 0, [500, 0], [&[100, 100], &[]], &[]),
        ];
        let ids: Vec<ShardId> = (0..9).map(|n| ShardId::new(n.to_string())).collect();
        for (what, own, [mine, theirs], shards, expected) in table {
            let loads = ["A", "B"]
                .into_iter()
                .zip(shards)
                .flat_map(|(owner, loads)| loads.iter().map(move |load| (owner, *load)));
            let held: Vec<_> = loads
                .zip(&ids)
                .map(|((owner, load), shard)| HeldShard { shard, owner, request: HandOverRequest::Requestable, load })
                .collect();
            let share = |load| LeaseShare { leases: 1, load };
            let elsewhere = LeaseShares::from([("me".into(), share(mine)), ("A".into(), share(theirs))]);
            let wanted = Balance::new("me", share(own), &held, &elsewhere).rebalance(BalanceBy::Load(15), usize::MAX);
            let load = |shard: &ShardId| held[shard.as_str().parse::<usize>().unwrap()].load;
            assert_eq!(wanted.into_iter().map(load).collect::<Vec<_>>(), expected, "{what}");
        }
    }

    /// Every instance requests, in an order that the seed gives, and every requested shard moves. Returns the shares
    /// and the number of moves.
    fn settle(mut owners: Vec<usize>, instances: usize, mut seed: u64) -> (Vec<usize>, usize) {
        let names: Vec<String> = (0..instances).map(|n| format!("i{n:02}")).collect();
        let shards: Vec<ShardId> = (0..owners.len()).map(|n| ShardId::new(format!("{n:04}"))).collect();
        let mut moves = 0;
        for _ in 0..instances * 2 {
            let mut requesters: Vec<Option<usize>> = vec![None; shards.len()];
            let mut order: Vec<usize> = (0..instances).collect();
            order.sort_by_key(|n| {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                (seed >> 33) + *n as u64
            });
            for me in order {
                let held: Vec<HeldShard<'_>> = (0..shards.len())
                    .map(|n| HeldShard {
                        shard: &shards[n],
                        owner: &names[owners[n]],
                        request: requesters[n]
                            .map_or(HandOverRequest::Requestable, |requester| HandOverRequest::By(&names[requester])),
                        load: 0,
                    })
                    .collect();
                let elsewhere = LeaseShares::new();
                for shard in Balance::new(&names[me], LeaseShare::default(), &held, &elsewhere)
                    .rebalance(BalanceBy::Leases, usize::MAX)
                {
                    requesters[shard.as_str().parse::<usize>().unwrap()] = Some(me);
                }
            }
            for (owner, requester) in owners.iter_mut().zip(requesters) {
                moves += usize::from(requester.is_some());
                *owner = requester.unwrap_or(*owner);
            }
        }
        let mut counts = vec![0; instances];
        for owner in owners {
            counts[owner] += 1;
        }
        (counts, moves)
    }

    // E5, D14, D15
    #[test]
    fn every_fleet_comes_to_rest_at_a_difference_of_at_most_one_with_no_needless_move() {
        for seed in 0..50 {
            for (shards, instances) in [(8, 2), (40, 6), (100, 7), (3, 5), (1, 2), (64, 1)] {
                let old = (instances - 1).max(1);
                let before: Vec<usize> = (0..shards).map(|n| n % old).collect();
                let (counts, moves) = settle(before, instances, seed);
                let (least, most) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
                assert!(most - least <= 1, "{shards} on {instances}: {counts:?}");
                let newcomer = if instances == 1 { 0 } else { shards / instances };
                assert_eq!(moves, newcomer, "{shards} on {instances}");
            }
        }
    }

    // E5
    #[test]
    fn a_fleet_that_starts_with_one_owner_comes_to_rest() {
        for seed in kinesis_stream_seeds::sampled(10, 0..50) {
            for instances in 2..9 {
                let (counts, _) = settle(vec![0; 100], instances, seed);
                let (least, most) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
                assert!(most - least <= 1, "{counts:?}");
            }
        }
    }

    fn row(owner: &str, wanted_by: &str, epoch: u64) -> Lease {
        let row = Lease::new(LeaseKey::new("c", "s", "a"), Seen::new(epoch, epoch));
        row.with_owner(Some(owner.into())).with_wanted_by(Some(wanted_by.into()))
    }

    #[test]
    fn a_request_is_overdue_when_the_same_owner_does_not_release_the_shard() {
        let (start, patience, shard) = (Instant::now(), Duration::from_secs(40), ShardId::new("a"));
        let after = |seconds| start + Duration::from_secs(seconds);
        let (me, mut requests) = (Arc::from("me"), PendingHandOvers::default());
        requests.observe(&[row("A", "me", 1)], &me, ALL, after(0));
        requests.observe(&[row("A", "me", 1)], &me, ALL, after(39));
        assert!(!requests.is_overdue(&shard, patience, after(39)));
        assert!(requests.is_overdue(&shard, patience, after(40)));
        requests.observe(&[row("B", "me", 2)], &me, ALL, after(41));
        assert!(!requests.is_overdue(&shard, patience, after(41)), "a new owner gets the full time");
        requests.observe(&[row("B", "other", 2)], &me, ALL, after(90));
        assert!(!requests.is_overdue(&shard, patience, after(90)), "another instance requested it");
    }
}
