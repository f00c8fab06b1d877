//! How long a refused item waits, and what ends that wait.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt, future::join};
use kinesis_stream_seeds::scaled;
use tokio::time::sleep;

use super::{Program, Service, TOO_MANY, backlog, one_attempt, readme};
use crate::{
    DeadLetter, DeliveryStreamExt, KinesisPosition, TooOld,
    simulation::{
        model::harness::{CapturedLogs, range, seconds},
        pipelines::steps::{items, run_for, split, to_end},
        sinks::database::{dead, during},
    },
};

/// Refuses everything for 20 s, and asks for a pause of a minute.
fn closed_for_a_while() -> Service {
    Service { retry_after: seconds(60), ..Service::refusing(|_, at| at < 20_000) }
}

// B13
#[tokio::test(start_paused = true)]
async fn refused_items_and_batches_keep_their_slots() {
    let names = |service: &Service| service.log().sent.iter().map(|(name, _)| name.clone()).collect::<BTreeSet<_>>();
    for program in Program::OF_ITEMS {
        let service = Service::refusing(|_, _| true);
        run_for(scaled(20, 60), service.run(program, items(backlog(1, 100).instance("me").subscribe(readme()).await)))
            .await;
        assert_eq!(names(&service), BTreeSet::from_iter(range("a", 0..32)), "{program:?}");
    }
    let service = Service::refusing(|_, _| true);
    let batches = items(backlog(4, 100).instance("me").subscribe(readme()).await).batches(5).unwrap();
    run_for(scaled(20, 60), batches.process(2, async |batch| service.post_all(&batch).await)).await;
    assert_eq!(names(&service).len(), 10);
}

// B13
#[tokio::test(start_paused = true)]
async fn retry_after_is_honoured_up_to_five_minutes_while_other_calls_succeed() {
    for (asked, expected) in [(seconds(20), 20_000..22_100), (Duration::MAX, 300_000..304_100)] {
        let harness = backlog(1, 1);
        let service = Service { retry_after: asked, ..Service::refusing(|_, at| at < 1_000) };
        let subscription = harness.instance("me").subscribe(readme()).await;
        let script = async {
            harness.until(15_000).await;
            harness.kinesis.put("a", 5);
            harness.until(if asked == Duration::MAX { 310_000 } else { scaled(50_000, 310_000) }).await;
        };
        during(service.run(Program::Handle, items(subscription)), script).await;
        let calls = service.calls_for("a0");
        assert!(calls.len() == 2 && expected.contains(&(calls[1] - calls[0])), "{calls:?}");
    }
}

// B13, L9
#[tokio::test(start_paused = true)]
async fn a_close_ends_the_wait_within_a_second_and_the_next_start_has_every_record() {
    for program in Program::ALL {
        let harness = backlog(4, 100);
        let service = closed_for_a_while();
        let subscription = harness.instance("me").subscribe(one_attempt()).await;
        let closer = subscription.closer();
        let close = async {
            harness.until(15_000).await;
            closer.close().await
        };
        to_end(join(service.run(program, items(subscription)), close)).await.0.unwrap();
        assert!(harness.millis() < 16_000, "{program:?}: {} ms", harness.millis());
        harness.until(20_000).await;
        run_for(10, service.run(program, items(harness.instance("next").subscribe(readme()).await))).await;
        assert_eq!((service.stored().len(), dead(&harness).len()), (100, 0), "{program:?}");
    }
}

// B13, B7
#[tokio::test(start_paused = true)]
async fn a_hand_over_does_not_wait_for_refused_items() {
    for program in Program::ALL {
        let harness = backlog(2, 100);
        let refusing = closed_for_a_while();
        let working = Service::refusing(|_, _| false);
        let first = harness.instance("me").subscribe(readme()).await;
        let second = async {
            harness.until(2_000).await;
            let subscription = harness.instance("other").subscribe(readme()).await;
            during(working.run(program, items(subscription)), harness.until(15_000)).await;
        };
        during(refusing.run(program, items(first)), second).await;
        assert_eq!(working.stored().len(), 50, "{program:?}");
    }
}

// B13, A6
#[tokio::test(start_paused = true)]
async fn a_seek_frees_the_slots() {
    for program in Program::ALL {
        let harness = backlog(1, 100);
        let service = closed_for_a_while();
        let subscription = harness.instance("me").subscribe(readme()).await;
        let seeker = subscription.seeker();
        let script = async {
            harness.until(20_000).await;
            seeker.seek(KinesisPosition::horizon()).await.unwrap();
            sleep(seconds(1)).await;
        };
        during(service.run(program, items(subscription)), script).await;
        assert_eq!(service.stored().len(), 100, "{program:?}");
    }
}

// B13, B4
#[tokio::test(start_paused = true)]
async fn a_pause_ends_the_calls_and_costs_neither_an_attempt_nor_the_order() {
    for program in Program::ALL {
        let harness = backlog(1, 100);
        let service = closed_for_a_while();
        let subscription = harness.instance("me").subscribe(one_attempt()).await;
        let pauser = subscription.pauser();
        let script = async {
            harness.until(5_000).await;
            pauser.pause();
            harness.until(25_000).await;
            assert!(service.log().sent.iter().all(|(_, at)| *at <= 5_000), "{program:?}");
            pauser.resume();
            harness.until(28_000).await;
        };
        during(service.run(program, items(subscription)), script).await;
        assert_eq!((service.stored().len(), dead(&harness).len()), (100, 0), "{program:?}");
        if program != Program::Handle && program != Program::MapRetrying {
            let of_first_key: Vec<_> = service.stored().into_iter().filter(|it| it == "a0" || it == "a50").collect();
            assert_eq!(of_first_key, ["a0", "a50"], "{program:?}");
        }
    }
}

// B13, A8
#[tokio::test(start_paused = true)]
async fn max_age_ends_the_wait_as_too_old_says() {
    for program in Program::ALL {
        for (becomes, letters, parts) in
            [(TooOld::Skip, 0, 1), (TooOld::Skip, 0, 3), (TooOld::DeadLetter, 2, 1), (TooOld::DeadLetter, 2, 3)]
        {
            let harness = backlog(1, 2);
            let service = closed_for_a_while();
            let stream = one_attempt().max_age(seconds(10)).too_old(becomes);
            let records = items(harness.instance("me").subscribe(stream).await);
            run_for(16, service.run(program, if parts > 1 { split(records, parts) } else { records })).await;
            let case = format!("{program:?}, {becomes:?}, {parts} parts");
            assert_eq!((dead(&harness).len(), &*harness.checkpoint("a").await), (letters, "after a1"), "{case}");
            for put in harness.kinesis.written() {
                let letter = DeadLetter::parse(&put.key, put.data).unwrap();
                assert_eq!(letter.reason(), format!("older than 10s; the reason before: {TOO_MANY}"), "{case}");
            }
        }
    }
}

// B13, B9
#[tokio::test(start_paused = true)]
async fn a_job_waits_for_its_refused_items_and_a_stop_only_for_the_drain() {
    for program in [Program::Handle, Program::InKeyOrder, Program::Process, Program::InOrder] {
        let logs = CapturedLogs::new();
        let service = Service::refusing(|_, at| at < scaled(45_000, 90_000));
        let records = items(backlog(1, 100).instance("me").subscribe(readme()).await);
        to_end(service.run(program, records.take(10).boxed())).await.unwrap();
        assert_eq!(service.stored().len(), 10, "{program:?}");

        let harness = backlog(1, 100);
        let service = Service::refusing(|_, _| true);
        let records = items(harness.instance("me").subscribe(readme()).await);
        to_end(service.run(program, records.take_until(sleep(seconds(5))).boxed())).await.unwrap();
        assert!(harness.millis() < 27_000, "{program:?}: {} ms", harness.millis());
        assert_eq!(logs.with("the drain ran out").len(), 1, "{program:?}");
        // The tasks end before the captured logs, whose spans they hold.
        sleep(seconds(30)).await;
    }
}

// B13, B4, B9
#[tokio::test(start_paused = true)]
async fn a_job_finishes_its_refused_items_after_a_pause() {
    for program in [Program::Handle, Program::MapRetrying, Program::Process] {
        let service = Service::refusing(|_, at| at < 6_000);
        let subscription = backlog(1, 100).instance("me").subscribe(readme()).await;
        let pauser = subscription.pauser();
        let pause = async {
            sleep(seconds(5)).await;
            pauser.pause();
            sleep(seconds(2)).await;
            pauser.resume();
        };
        to_end(join(service.run(program, items(subscription).take(10).boxed()), pause)).await.0.unwrap();
        assert_eq!(service.stored().len(), 10, "{program:?}");
    }
}
