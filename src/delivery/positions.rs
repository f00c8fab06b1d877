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
    for run in deliveries.chunk_by(Delivery::shares_generation) {
        let Some(first) = run.first() else { continue };
        leases.entry((first.shard(), first.record_key().shard, first.epoch())).or_default().extend(run);
    }
    leases.into_values().filter_map(position).collect()
}

fn position<T>(mut deliveries: Vec<&Delivery<T>>) -> Option<(&Delivery<T>, Option<SinkPosition>)> {
    deliveries.sort_by_key(|delivery| ticket(delivery));
    let (first, last) = (*deliveries.first()?, *deliveries.last()?);
    let is_cut = deliveries.iter().any(|delivery| delivery.is_part() || delivery.is_regrouped());
    let (held, stage) = (whole_records(deliveries, |_| false), last.stage());
    // Whole records in their order may go in several batches, which the sink writes one after another.
    let is_ahead =
        |obstacle: &Obstacle| !is_cut && !obstacle.is_set_back && obstacle.stage.is_none_or(|at| at >= stage);
    let mut is_held = walk(&held);
    let reach = last.shard_state().reach(ticket(last).generation(), |obstacle| {
        obstacle.ticket <= ticket(last) && (is_held(obstacle) || is_ahead(obstacle))
    });
    let position = match reach {
        Ok(reach) if reach.obstacle_to(ticket(last)).is_some() => {
            reach.last.map(|place| last.shard_state().position(last.epoch(), place))
        }
        Err(_) if is_cut => None,
        _ => Some(position_of_run(first, last)),
    };
    Some((last, position))
}

/// The position of the last one. Outside of a resequencer nothing says that they come in order, so this checks it.
pub(super) fn position_of_run<T>(first: &Delivery<T>, last: &Delivery<T>) -> SinkPosition {
    let shard = last.shard_state();
    if shard.context.settings.position_sink == PositionSink::User
        && last.stage() == Stage::DELIVERED
        && shard.position_taken(ticket(first), ticket(last))
    {
        shard.context.warn_of_late_record(&shard.id);
    }
    last.own_position()
}

/// What has to be settled before a sink may store the position of a batch that has records of one generation in their
/// order. The rest of a record that was cut by its keys comes in the next batches.
pub(crate) fn awaited<T>(deliveries: &[Delivery<T>]) -> Option<Obstacle> {
    let last = deliveries.last()?;
    let held = whole_records(deliveries.iter().collect(), Delivery::is_regrouped);
    let mut is_held = walk(&held);
    last.shard_state().reach(ticket(last).generation(), |obstacle| is_held(obstacle)).ok()?.obstacle_to(ticket(last))
}

fn ticket<T>(delivery: &Delivery<T>) -> Ticket {
    delivery.record_key().ticket
}

/// The records of which all open parts are among these sorted deliveries, or of which one `stands_for_all`.
fn whole_records<T>(deliveries: Vec<&Delivery<T>>, stands_for_all: impl Fn(&Delivery<T>) -> bool) -> Vec<Ticket> {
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
