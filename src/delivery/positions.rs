//! The positions that a sink may store together with some deliveries (Z4).

use std::collections::BTreeMap;

use crate::{
    config::position_sink::PositionSink,
    delivery::record::Delivery,
    state::{
        stage::Stage,
        tracker::{Obstacle, Ticket},
    },
    types::sink_position::SinkPosition,
};

/// For each shard and epoch of each stream, the last of these deliveries and the position, if there is one.
pub(crate) fn sink_positions<T>(deliveries: &[Delivery<T>]) -> Vec<(&Delivery<T>, Option<SinkPosition>)> {
    let mut leases = BTreeMap::<_, Vec<_>>::new();
    for run in deliveries.chunk_by(|one, next| one.handle().shares_generation(next.handle())) {
        let Some(first) = run.first() else { continue };
        leases.entry((first.shard(), first.handle().key().shard, first.epoch())).or_default().extend(run);
    }
    leases.into_values().filter_map(position).collect()
}

fn position<T>(mut deliveries: Vec<&Delivery<T>>) -> Option<(&Delivery<T>, Option<SinkPosition>)> {
    deliveries.sort_by_key(|delivery| ticket(delivery));
    let last = *deliveries.last()?;
    let is_cut = deliveries.iter().any(|delivery| delivery.is_part() || delivery.is_regrouped());
    if last.stage() == Stage::SINK && !is_cut {
        // The batch has waited for all that is `awaited`.
        return Some((last, Some(last.own_position())));
    }
    let (held, shard) = (whole_records(&deliveries, |_| false), &last.handle().state);
    // Whole records in their order may go in several batches, which the sink writes one after another. Those in earlier
    // batches have passed the same resequencer. Without one, they lie before a position that the sink was given.
    let given = last.bypasses_resequencer().then(|| shard.last_exact_position());
    let is_ahead = |obstacle: &Obstacle| {
        let has_passed = |stage| given.map_or(stage >= last.stage(), |given| Some(obstacle.ticket) <= given);
        !is_cut && !obstacle.is_set_back && obstacle.stage.is_none_or(has_passed)
    };
    let mut is_held = walk(&held);
    let reach = shard.reach(ticket(last).generation(), |obstacle| {
        obstacle.ticket <= ticket(last) && (is_held(obstacle) || is_ahead(obstacle))
    });
    let Ok(reach) = reach else {
        // The sink takes the rows until the next claim. A batch of `in_order` has waited until its records were whole.
        let is_whole = last.stage() == Stage::SINK && !deliveries.iter().any(|delivery| delivery.is_regrouped());
        return Some((last, (!is_cut || is_whole).then(|| last.own_position())));
    };
    let is_exact = reach.obstacle_to(ticket(last)).is_none();
    if is_exact && given.is_some() {
        shard.exact_position_taken(ticket(last));
    }
    // Records that have overtaken these are in the sink already, and a restart must not repeat them.
    let may_be_overtaken = last.stage() != Stage::SINK && shard.context.settings.position_sink == PositionSink::User;
    let place = |place| shard.position(last.epoch(), place);
    let position = if is_exact && !may_be_overtaken { Some(last.own_position()) } else { reach.last.map(place) };
    Some((last, position))
}

/// What has to be settled before a sink may store the position of a batch that has records of one generation in their
/// order. The rest of a record that was cut by its keys comes in the next batches.
pub(crate) fn awaited<T>(deliveries: &[Delivery<T>]) -> Option<Obstacle> {
    let (first, last) = deliveries.first().zip(deliveries.last())?;
    if !deliveries.iter().any(Delivery::is_part)
        && last.handle().state.is_front(ticket(first), ticket(last), deliveries.len())
    {
        return None;
    }
    let held = whole_records(&Vec::from_iter(deliveries), Delivery::is_regrouped);
    let mut is_held = walk(&held);
    last.handle().state.reach(ticket(last).generation(), |obstacle| is_held(obstacle)).ok()?.obstacle_to(ticket(last))
}

fn ticket<T>(delivery: &Delivery<T>) -> Ticket {
    delivery.handle().ticket
}

/// The records of which all open parts are among these sorted deliveries, or of which one `stands_for_all`.
fn whole_records<T>(deliveries: &[&Delivery<T>], stands_for_all: impl Fn(&Delivery<T>) -> bool) -> Vec<Ticket> {
    let records = deliveries.chunk_by(|one, next| ticket(one) == ticket(next));
    let whole = records.filter(|parts| stands_for_all(parts[0]) || parts[0].open_parts() == Some(parts.len()));
    whole.map(|parts| ticket(parts[0])).collect()
}

/// Whether an obstacle is one of these sorted records, and in no set. Obstacles are asked for in their order.
fn walk(mut held: &[Ticket]) -> impl FnMut(&Obstacle) -> bool {
    move |obstacle| {
        while held.first().is_some_and(|ticket| *ticket < obstacle.ticket) {
            held = &held[1..];
        }
        obstacle.pins == 0 && held.first() == Some(&obstacle.ticket)
    }
}
