//! A function of the user's may read a subscription of its own, which is no part of the pipeline (B9).

use std::{
    convert::Infallible,
    future::ready,
    sync::{Arc, Mutex},
    task::{Context, Waker},
};

use futures::{FutureExt, StreamExt};

use super::steps::{Item, Items, items, to_end};
use crate::{
    DeliveryStreamExt,
    delivery::step::{FlushRequests, StepInput, StepRole, poll_scope},
    simulation::model::harness::{Harness, horizon, seconds},
    util::mutex::lock,
};

const FUNCTIONS: [&str; 7] = [
    "map_retrying",
    "future of buffer_by_key",
    "buffer_by_key",
    "buffer_by",
    "decode_each",
    "split_each",
    "filter_acking",
];

/// A step that calls `read` in this function.
fn reading_in(function: &str, records: Items, read: impl Fn() + Clone + Send + Sync + 'static) -> Items {
    let name = move |name: &String| {
        read();
        Ok::<_, Infallible>(name.clone())
    };
    match function {
        "map_retrying" => records.map_retrying(4, async move |item: &Item| name(item.payload())).boxed(),
        "future of buffer_by_key" => {
            let call = move |item: Item| {
                let name = name.clone();
                async move { Ok(item.map(|own| name(&own).unwrap())) }
            };
            records.buffer_by_key(4, call).boxed()
        }
        "buffer_by_key" => records.buffer_by_key(4, move |item| ready(Ok(item.map(|own| name(&own).unwrap())))).boxed(),
        "buffer_by" => records.buffer_by(4, move |item| name(item.payload()), |item| ready(Ok(item))).boxed(),
        "decode_each" => records.decode_each(name).boxed(),
        "split_each" => records.split_each(move |own| name(own).map(Some)).boxed(),
        _ => records.filter_acking(move |item| name(item.payload()).is_ok()).boxed(),
    }
}

// B9
#[tokio::test(start_paused = true)]
async fn handle_does_not_close_a_subscription_that_the_function_of_an_earlier_step_reads() {
    let mut closed = Vec::new();
    for function in FUNCTIONS {
        let (main, side) = (Harness::new(&["a"]), Harness::new(&["b"]));
        main.kinesis.put("a", 20);
        let rates = side.instance("me").subscribe(horizon()).await;
        let context = Arc::clone(rates.context());
        let rates = Arc::new(Mutex::new(rates));
        let shared = Arc::clone(&rates);
        let read = move || assert!(lock(&shared).next().now_or_never().is_none());
        let records = items(main.instance("me").subscribe(horizon()).await).take(10).boxed();
        let handled = reading_in(function, records, read).handle(4, async |_: &Item| Ok::<_, Infallible>(()));
        to_end(handled).await.unwrap();
        assert_eq!(
            (main.checkpoint("a").await.as_str(), main.owner("a").await.as_str()),
            ("after a9", ""),
            "{function}"
        );
        if !context.lifecycle.is_running() {
            closed.push(function);
        }
    }
    assert_eq!(closed, [""; 0]);
}

// B11, L10
#[tokio::test(start_paused = true)]
async fn nothing_travels_into_a_function_of_the_user_or_out_of_it() {
    let context = Harness::new(&["a"]).instance("me").context(horizon());
    let scope = || (poll_scope::is_held_back(), poll_scope::total_linger());
    let flush = FlushRequests::from_now();
    let _lingering = poll_scope::linger(seconds(1));
    StepInput::new(StepRole::Worker).poll(true, &mut Context::from_waker(Waker::noop()), |_| {
        poll_scope::with_cleared_scope(|| {
            poll_scope::request_flush(&context);
            assert_eq!((scope(), flush.any()), ((false, seconds(0)), true));
        });
        assert_eq!((scope(), flush.any()), ((true, seconds(1)), false));
    });
}
