//! The combinators of `futures` and `tokio-stream`, each on boxed streams so that an ending is compiled once.

use std::future::ready;

use futures::{
    StreamExt, TryStreamExt,
    stream::{self, AbortHandle, Abortable},
};
use tokio::time::sleep;
use tokio_stream::StreamMap;

use crate::simulation::{
    model::harness::{millis, seconds},
    pipelines::steps::{Item, Items, index, take_out},
};

/// What a combinator does that the contract has a limit for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Passes,
    /// Drops deliveries while the subscription runs.
    Discards,
    /// Ends the stream while the subscription runs.
    Ends,
    /// Ends the stream once no item has come for 2 s.
    IdleTimeout,
    /// Drops the subscription while that runs.
    DropsSubscription,
}

pub(super) type Combinator = (&'static str, Kind, fn(Items) -> Items);

async fn later<T>(item: T) -> T {
    sleep(millis(20)).await;
    item
}

fn is_early<E>(item: &Result<Item, E>) -> bool {
    item.as_ref().is_ok_and(|item| index(item) < 8)
}

fn aborted_later(items: Items) -> Items {
    let (handle, registration) = AbortHandle::new_pair();
    tokio::spawn(async move {
        sleep(seconds(60)).await;
        handle.abort();
    });
    Abortable::new(items, registration).boxed()
}

fn until_idle(items: Items) -> Items {
    tokio_stream::StreamExt::map_while(tokio_stream::StreamExt::timeout(items, seconds(2)), Result::ok).boxed()
}

pub(super) const COMBINATORS: &[Combinator] = &[
    ("map", Kind::Passes, |items| items.map_ok(|item| item.map(|name| name.to_lowercase())).boxed()),
    ("then", Kind::Passes, |items| items.then(later).boxed()),
    ("and_then", Kind::Passes, |items| items.and_then(|item| later(Ok(item))).boxed()),
    ("buffered", Kind::Passes, |items| items.map(later).buffered(5).boxed()),
    ("buffer_unordered", Kind::Passes, |items| items.map(later).buffer_unordered(5).boxed()),
    ("try_buffered", Kind::Passes, |items| items.map_ok(|item| later(Ok(item))).try_buffered(64).boxed()),
    ("flat_map", Kind::Passes, |items| items.flat_map(|item| stream::once(later(item))).boxed()),
    ("flat_map_unordered", Kind::Passes, |items| {
        items.flat_map_unordered(5, |item| Box::pin(stream::once(later(item)))).boxed()
    }),
    ("ready_chunks", Kind::Passes, |items| items.ready_chunks(5).flat_map(stream::iter).boxed()),
    ("chunks_timeout", Kind::Passes, |items| {
        tokio_stream::StreamExt::chunks_timeout(items, 5, millis(200)).flat_map(stream::iter).boxed()
    }),
    ("throttle", Kind::Passes, |items| tokio_stream::StreamExt::throttle(items, millis(11)).boxed()),
    ("peekable", Kind::Passes, |items| items.peekable().boxed()),
    ("zip", Kind::Passes, |items| items.zip(stream::repeat(()).then(later)).map(|(item, ())| item).boxed()),
    ("select", Kind::Passes, |items| stream::select(items, stream::empty()).boxed()),
    ("select_all", Kind::Passes, |items| stream::select_all([items]).boxed()),
    ("merge", Kind::Passes, |items| tokio_stream::StreamExt::merge(items, stream::empty()).boxed()),
    ("StreamMap", Kind::Passes, |items| StreamMap::from_iter([(0, items)]).map(|(_, item)| item).boxed()),
    ("chain", Kind::Passes, |items| items.chain(stream::empty()).boxed()),
    ("flatten", Kind::Passes, |items| stream::once(later(items)).flatten().boxed()),
    ("try_filter_map", Kind::Discards, |items| take_out(items, |item| index(item) == 5, Item::skip)),
    ("skip", Kind::Discards, |items| items.skip(2).boxed()),
    ("skip_while", Kind::Discards, |items| items.skip_while(|item| ready(is_early(item))).boxed()),
    ("take", Kind::Ends, |items| items.take(8).boxed()),
    ("take_while", Kind::Ends, |items| items.take_while(|item| ready(is_early(item))).boxed()),
    ("scan", Kind::Ends, |items| items.scan((), |(), item| ready(Some(item).filter(is_early))).boxed()),
    ("take, chunks", Kind::Ends, |items| items.take(8).chunks(5).flat_map(stream::iter).boxed()),
    ("take_until", Kind::Ends, |items| items.take_until(sleep(seconds(60))).boxed()),
    ("abortable", Kind::Ends, aborted_later),
    ("timeout", Kind::IdleTimeout, until_idle),
    ("take, chain", Kind::DropsSubscription, |items| items.take(8).chain(stream::empty()).boxed()),
    ("take, select_all", Kind::DropsSubscription, |items| stream::select_all([items.take(8)]).boxed()),
];
