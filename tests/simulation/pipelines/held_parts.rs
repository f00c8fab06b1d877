//! `split_each` holds its parts back as the subscription holds records back (B10, B11).

use std::{cell::RefCell, convert::Infallible, slice, sync::Mutex};

use futures::{StreamExt, TryStreamExt, future::join, stream::select_all};
use tokio::time::sleep;

use super::steps::{Item, index, items, look_up, parts, split, to_end};
use crate::{
    DeliveryStreamExt, KinesisError,
    simulation::{
        model::harness::{CapturedLogs, Harness, horizon, millis},
        sinks::database::during,
    },
    util::mutex::lock,
};

/// A sink whose calls take 100 ms.
#[derive(Default)]
struct Written(Mutex<Vec<String>>);

impl Written {
    async fn write(&self, items: &[Item]) -> Result<(), Infallible> {
        sleep(millis(100)).await;
        lock(&self.0).extend(items.iter().map(|item| item.payload().clone()));
        Ok(())
    }
}

// B10, B11
#[tokio::test(start_paused = true)]
async fn the_parts_of_a_stopped_shard_wait_in_the_split_and_another_shard_passes_them() {
    let (harness, written, yielded) = (Harness::new(&["a", "b"]), Written::default(), RefCell::new(0));
    harness.kinesis.put("a", 5);
    let records = items(harness.instance("me").subscribe(horizon()).await);
    // `select_all` polls the split again only after a wake.
    let counted = select_all([split(records, 500)]).inspect_ok(|_| *yielded.borrow_mut() += 1);
    let script = async {
        harness.until(3_050).await;
        // The shard has all four slots once its first calls have ended.
        assert_eq!(lock(&written.0).len(), 3 + 29 * 4);
        harness.kinesis.put("b", 1);
        harness.until(5_000).await;
    };
    during(counted.handle(4, async |item| written.write(slice::from_ref(item)).await), script).await;
    let written = written.0.into_inner().unwrap();
    assert!(written.contains(&"b0/0".to_owned()));
    assert!(*yielded.borrow() < written.len() + 20, "{yielded:?}, {}", written.len());
}

// B11, B1, A8
#[tokio::test(start_paused = true)]
async fn parts_that_an_error_has_overtaken_are_still_written() {
    for way in ["process", "handle"] {
        let (harness, written) = (Harness::new(&["a"]), Written::default());
        harness.kinesis.put("a", 4);
        let records = items(harness.instance("me").subscribe(horizon()).await);
        let failing = look_up(records, 8, |item| millis(10 + index(item) as u64)).and_then(async |item| {
            if index(&item) == 3 {
                Err(KinesisError::invalid("record", "a step of the program fails"))
            } else {
                Ok(item)
            }
        });
        let items = split(failing.boxed(), 10);
        let result = if way == "process" {
            to_end(items.batches(2).unwrap().process(1, async |batch| written.write(batch.deliveries()).await)).await
        } else {
            to_end(items.handle(1, async |item| written.write(slice::from_ref(item)).await)).await
        };
        assert!(result.is_err());
        assert_eq!(written.0.into_inner().unwrap(), parts(3, 10), "{way}");
    }
}

// B11, B4
#[tokio::test(start_paused = true)]
async fn held_parts_keep_their_order_through_a_pause() {
    let (harness, written) = (Harness::new(&["a"]), Written::default());
    harness.kinesis.put("a", 2);
    let records = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    let pauser = records.pauser();
    let handled = split(items(records), 20).handle(1, async |item| written.write(slice::from_ref(item)).await);
    let script = async {
        harness.until(550).await;
        pauser.pause();
        harness.until(10_000).await;
        assert_eq!(lock(&written.0).len(), 6);
        pauser.resume();
    };
    join(to_end(handled), script).await.0.unwrap();
    assert_eq!(written.0.into_inner().unwrap(), parts(2, 20));
}

// B11
#[tokio::test(start_paused = true)]
async fn a_later_step_that_ends_the_stream_amid_a_record_is_warned_of() {
    for (ends_before, expected) in [(true, (100, 0)), (false, (10, 1))] {
        let (harness, written, logs) = (Harness::new(&["a"]), Written::default(), CapturedLogs::new());
        harness.kinesis.put("a", 1);
        let records = items(harness.instance("me").subscribe(horizon()).await);
        let stop = sleep(millis(950));
        let items = if ends_before {
            split(records.take_until(stop).boxed(), 100)
        } else {
            split(records, 100).take_until(stop).boxed()
        };
        to_end(items.handle(1, async |item| written.write(slice::from_ref(item)).await)).await.unwrap();
        assert_eq!((lock(&written.0).len(), logs.with("dropped with parts left").len()), expected);
    }
}
