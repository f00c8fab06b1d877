//! Every way to move a consumer, against every way in which its instance then leaves, on every shape of lineage (A6,
//! R6).

use kinesis_stream_seeds::sampled;
use tokio::time::sleep;

use super::from_rows::rest;
use crate::{
    error::service::FailureKind,
    position::KinesisPosition,
    simulation::model::{
        harness::{Harness, Instance, horizon, latest, name, next, seconds},
        kinesis::EPOCH,
        script::Rule,
        scripted_service::ServiceOp,
    },
    subscription::Subscription,
};

/// The shards that hold the one key, oldest first.
const LINEAGES: [&[&str]; 3] = [&["a"], &["a", "b"], &["a", "b", "c"]];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Move {
    Seek,
    StartAt,
    /// With room for no more than one shard.
    StartAtWithoutRoom,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Exit {
    Close,
    Drop,
    Crash,
    /// Another instance is there first, and gets its share by a hand-over.
    HandOver,
    ReaderGivesUp,
    /// A crash, and the last shard splits before the next instance starts.
    Reshard,
}

/// Two records in each shard of the lineage, ten seconds apart, all of them settled. `z` is idle.
async fn read_through(lineage: &[&str]) -> Harness {
    let harness = Harness::new(&["a", "z"]);
    for shard in lineage {
        match *shard {
            "b" => harness.kinesis.split("a", ["b", "x"]),
            "c" => harness.kinesis.merge(["b", "x"], "c"),
            _ => {}
        }
        for _ in 0..2 {
            harness.kinesis.put(shard, 1);
            sleep(seconds(10)).await;
        }
    }
    let mut subscription = harness.instance("before").subscribe(horizon()).await;
    assert_eq!(rest(&mut subscription).await.len(), 2 * lineage.len());
    assert!(subscription.close().await.is_clean());
    harness
}

async fn moved(me: &Instance, how: Move, to: KinesisPosition) -> Subscription {
    let stream = latest().max_in_flight(1).read_limit(1);
    match how {
        Move::StartAt => me.subscribe(stream.start_at(to)).await,
        Move::StartAtWithoutRoom => me.subscribe(stream.start_at(to).max_leases(1)).await,
        Move::Seek => {
            let subscription = me.subscribe(stream).await;
            subscription.seeker().seek(to).await.unwrap();
            subscription
        }
    }
}

/// Returns the subscription of the instance that continues.
async fn leave(harness: &Harness, me: &Instance, first: Subscription, exit: Exit) -> Subscription {
    let other = harness.instance("other");
    match exit {
        Exit::Close => drop(first.close().await),
        Exit::Drop => drop(first),
        Exit::Crash | Exit::Reshard => me.die(first),
        Exit::HandOver => {
            let next = other.subscribe(latest()).await;
            sleep(seconds(10)).await;
            first.close().await;
            return next;
        }
        Exit::ReaderGivesUp => {
            me.service.fail(Rule::on(ServiceOp::GetRecords).always(), FailureKind::Other);
            let next = other.subscribe(latest()).await;
            sleep(seconds(60)).await;
            first.close().await;
            return next;
        }
    }
    other.subscribe(latest()).await
}

async fn check(lineage: &[&str], (how, to, skipped): (Move, KinesisPosition, usize), exit: Exit, settles: bool) {
    let (harness, last) = (read_through(lineage).await, lineage[lineage.len() - 1]);
    let mut owed: Vec<_> =
        lineage.iter().flat_map(|shard| [0, 1].map(|n| format!("{shard}{n}"))).skip(skipped).collect();
    let case = format!("{lineage:?}, {how:?} {to}, {exit:?}, settles: {settles}");
    let me = harness.instance("me");
    let mut first = moved(&me, how, to).await;
    harness.kinesis.put(last, 1);
    owed.push(format!("{last}2"));
    if settles && how != Move::StartAtWithoutRoom {
        let delivery = next(&mut first).await;
        assert_eq!(name(&delivery), owed.remove(0), "{case}");
        delivery.commit().await.unwrap();
    }
    let mut next = leave(&harness, &me, first, exit).await;
    if exit == Exit::Reshard {
        harness.kinesis.split(last, ["m", "n"]);
        harness.kinesis.put("m", 1);
        owed.push("m0".to_owned());
    }
    assert_eq!(rest(&mut next).await, owed, "{case}");
}

// A6, R6, H1
#[test]
fn after_any_move_and_any_exit_another_instance_delivers_what_is_owed_in_order() {
    let exits = [Exit::Close, Exit::Drop, Exit::Crash, Exit::HandOver, Exit::ReaderGivesUp, Exit::Reshard];
    let mut cases = Vec::new();
    for lineage in LINEAGES {
        let (all, last) = (2 * lineage.len(), lineage[lineage.len() - 1]);
        // Each position, and how many records lie before it.
        let mut moves = Vec::new();
        for how in [Move::Seek, Move::StartAt, Move::StartAtWithoutRoom] {
            moves.push((how, KinesisPosition::horizon(), 0));
            moves.push((how, KinesisPosition::timestamp(EPOCH + 5_000), 1));
            moves.push((how, KinesisPosition::latest(), all));
            moves.push((how, KinesisPosition::after(last, format!("{last}0")), all - 1));
        }
        moves.push((Move::StartAt, KinesisPosition::sequence("a", "a1"), 1));
        for (step, exit) in moves.into_iter().flat_map(|step| exits.map(|exit| (step.clone(), exit))) {
            cases.extend([false, true].map(|settles| (lineage, step.clone(), exit, settles)));
        }
    }
    for (lineage, step, exit, settles) in sampled(91, cases) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(check(lineage, step, exit, settles));
    }
}
