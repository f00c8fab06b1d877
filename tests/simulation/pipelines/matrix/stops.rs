//! Each ending with each way to stop, whether it reads its subscription directly, merged or through a channel.

use std::{collections::BTreeSet, sync::Arc};

use futures::{StreamExt, channel::mpsc, stream};
use kinesis_stream_seeds::sampled;
use tokio::time::{sleep, timeout};

use super::{
    KEYS,
    endings::{Ending, Target},
};
use crate::{
    KinesisError, Subscription,
    simulation::{
        model::harness::{CapturedLogs, Harness, horizon, millis, range, seconds},
        pipelines::steps::{Items, items},
    },
    subscription::signals::ShutdownListener,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stop {
    Close,
    Signal,
    Error,
    Take,
    TakeUntil,
}

impl Stop {
    const ALL: [Self; 5] = [Self::Close, Self::Signal, Self::Error, Self::Take, Self::TakeUntil];

    /// The items of a subscription that stops amid the calls.
    fn items(self, subscription: Subscription) -> Items {
        let context = Arc::clone(subscription.context());
        tokio::spawn(async move {
            sleep(millis(150)).await;
            match self {
                Self::Close => _ = context.close().await,
                Self::Signal => {
                    let listener = ShutdownListener::new();
                    listener.register(&context);
                    listener.on_signal();
                }
                Self::Error => context.fail(KinesisError::invalid("stream", "deleted")),
                Self::Take | Self::TakeUntil => {}
            }
        });
        items(subscription)
    }

    fn cut(self, items: Items) -> Items {
        match self {
            Self::Take => items.take(8).boxed(),
            Self::TakeUntil => items.take_until(sleep(millis(150))).boxed(),
            Self::Close | Self::Signal | Self::Error => items,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Route {
    Direct,
    /// With a second subscription, which has no records.
    Merged,
    Channel,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    ending: Ending,
    stop: Stop,
    route: Route,
    hangs: bool,
}

impl Case {
    /// Whether the contract says that the pipeline ends (B9, B17, L9).
    fn has_to_end(self) -> bool {
        let ends_hung_call = match self.ending {
            Ending::Handle | Ending::KeyOrder | Ending::TimedChunks => true,
            Ending::ProcessChunks => self.stop != Stop::Take,
            Ending::Chunks | Ending::EachChunk => false,
            _ => matches!(self.stop, Stop::Close | Stop::Signal),
        };
        !self.hangs || ends_hung_call
    }

    /// Whether the contract says that the pipeline fails, if it ends (B6).
    fn has_to_fail(self) -> bool {
        let reports_hung_call = match self.ending {
            Ending::Handle | Ending::KeyOrder => true,
            // An archive makes no calls that could hang.
            Ending::Archive => false,
            _ => !matches!(self.route, Route::Channel),
        };
        self.stop == Stop::Error || self.stop == Stop::Take && self.hangs && reports_hung_call
    }

    /// Runs the case, and then a second start, which must find all that the first has left.
    #[expect(clippy::future_not_send, reason = "the endings are boxed without `Send`")]
    async fn play(self) -> Result<(), &'static str> {
        let harness = Harness::new(&["a"]);
        let logs = CapturedLogs::new();
        harness.kinesis.put_keys("a", KEYS);
        let target = Target::new(self.ending, millis(100), false);
        target.set_hanging(self.hangs);
        let subscription = harness.instance("first").subscribe(target.stream()).await;
        let closer = subscription.closer();
        let input = self.stop.items(subscription);
        let input = match self.route {
            Route::Direct => input,
            Route::Merged => {
                let idle = Harness::new(&["b"]).instance("first").subscribe(horizon()).await;
                stream::select(input, self.stop.items(idle)).boxed()
            }
            Route::Channel => {
                let (sender, receiver) = mpsc::channel(4);
                tokio::spawn(input.map(Ok).forward(sender));
                receiver.boxed()
            }
        };
        let result = timeout(seconds(60), target.write(self.stop.cut(input))).await;
        let took = harness.millis();
        closer.close().await;
        let written = target.written().await.len();
        println!("{self:?}: {result:?} after {took} ms, {written} written, {} logged", logs.with("").len());
        if result.is_err() && self.has_to_end() {
            return Err("the pipeline hangs");
        }
        if result.is_ok_and(|result| result.is_err() != self.has_to_fail()) {
            return Err("the result is wrong");
        }

        target.set_hanging(false);
        let rest = harness.instance("second").subscribe(target.stream().stop_at_tip()).await;
        timeout(seconds(200), target.write(items(rest))).await.unwrap().unwrap();
        if target.written().await != BTreeSet::from_iter(range("a", 0..KEYS.len())) {
            return Err("records are lost");
        }
        Ok(())
    }
}

// B9, L9
#[tokio::test(start_paused = true)]
async fn each_ending_stops_in_each_way_and_loses_nothing() {
    let mut cases = Vec::new();
    for ending in Ending::OURS {
        for stop in Stop::ALL {
            for route in [Route::Direct, Route::Merged, Route::Channel] {
                cases.extend([false, true].map(|hangs| Case { ending, stop, route, hangs }));
            }
        }
    }
    let mut failures = Vec::new();
    for case in sampled(17, cases) {
        if let Err(failure) = Box::pin(case.play()).await {
            failures.push(format!("{case:?}: {failure}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

// B6
#[tokio::test(start_paused = true)]
async fn records_that_take_leaves_in_a_channel_do_not_fail_the_job() {
    let case = Case { ending: Ending::Handle, stop: Stop::Take, route: Route::Channel, hangs: false };
    Box::pin(case.play()).await.unwrap();
}
