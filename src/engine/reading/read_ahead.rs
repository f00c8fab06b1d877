//! Turns a shard's reader into a stream of pages.
//!
//! **One page ahead, one task per page.** While the user processes one page, a task reads the next page. The task
//! continues through empty responses, throttles and errors until it has records. An idle shard's iterator therefore
//! stays fresh, however slow the user is (R8).

use std::{panic::resume_unwind, pin::Pin, sync::Arc};

use futures::stream::{Stream, unfold};
use tokio::{
    runtime::Handle,
    select,
    time::{Instant, sleep_until},
};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    engine::{
        reading::reader::ShardReader,
        state::{
            page::Page,
            shard::{GenerationOver, Shard},
        },
    },
    util::count_guard::CountGuard,
};

/// A shard's pages in order, each paired with the shard. The stream ends when the shard reaches its end or the stop of
/// a bounded read, when its reader gives up, or when its generation ends.
///
/// The stream is `Sync`, so that futures that borrow a subscription can move to other threads.
pub(crate) type PageStream = Pin<Box<dyn Stream<Item = (Arc<Shard>, Page)> + Send + Sync>>;

/// Starts reading, and returns a stream that yields each page once the shard has capacity for its records.
///
/// Reading starts immediately, or after the backoff for a nacked `AckSet` (A10). All reads run on the caller's runtime,
/// because the stream may be polled on a runtime that shuts down earlier.
pub(crate) fn page_stream(reader: ShardReader) -> PageStream {
    let retry_at = reader.shard().take_retry_at().filter(|at| Instant::now() < *at);
    let count_guard = reader.shard().context.shard_count.register();
    Box::pin(unfold(ReadAhead::start(reader, retry_at, Handle::current(), count_guard), yield_page))
}

/// The read that runs while the user processes a page. Dropping this aborts the read.
struct ReadAhead {
    shard: Arc<Shard>,
    generation: u64,
    next: NextPage,
    runtime: Handle,
    count_guard: CountGuard,
}

/// The state of the page that follows the page being processed.
enum NextPage {
    Reading(AbortOnDropHandle<Option<(ShardReader, Page)>>),
    Ready(Box<(ShardReader, Page)>),
    /// The shard has no more pages, or its reader gave up.
    None,
}

impl ReadAhead {
    /// Spawns a task on `runtime` that reads the next page, starting no earlier than `not_before`.
    fn start(reader: ShardReader, not_before: Option<Instant>, runtime: Handle, count_guard: CountGuard) -> Self {
        Self {
            shard: Arc::clone(reader.shard()),
            generation: reader.opening().generation,
            next: NextPage::Reading(AbortOnDropHandle::new(runtime.spawn(read_page(reader, not_before)))),
            runtime,
            count_guard,
        }
    }

    /// Waits for the read task to finish, and stores its result in `next`. Rethrows a panic from the task.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a page that has been read stays in `next`.
    async fn wait_for_page(&mut self) {
        if let NextPage::Reading(task) = &mut self.next {
            self.next = match task.await {
                Ok(Some(read)) => NextPage::Ready(Box::new(read)),
                Err(failed) if failed.is_panic() => resume_unwind(failed.into_panic()),
                Ok(None) | Err(_) => NextPage::None,
            };
        }
    }

    /// Waits until the shard has capacity for the remainder of the previous page, which was only partly delivered.
    /// Fails if the reader's generation has ended.
    ///
    /// A page that is read in the meantime has to wait behind that remainder, so it is parked: marked in the read
    /// budget as not deliverable at present. Otherwise it would keep other shards from reading.
    async fn wait_for_remainder_capacity(&mut self) -> Result<(), GenerationOver> {
        let (shard, generation) = (Arc::clone(&self.shard), self.generation);
        select! {
            biased;
            () = self.wait_for_page() => {}
            result = shard.wait_for_capacity(generation) => return result,
        }
        if let NextPage::Ready(read) = &mut self.next {
            read.1.park();
        }
        shard.wait_for_capacity(generation).await
    }
}

/// Sleeps until `not_before`, then reads the next page and reports it to the shard. Returns the reader with the page,
/// or `None` if the reader has no more pages or was stopped.
async fn read_page(reader: ShardReader, not_before: Option<Instant>) -> Option<(ShardReader, Page)> {
    if let Some(at) = not_before {
        let stop = reader.opening().stop.clone();
        stop.run_until_cancelled(sleep_until(at)).await?;
    }
    reader.next_page().await.inspect(|(reader, page)| reader.shard().on_page_read(page))
}

/// Produces the next item of the page stream, once the shard can deliver it. Returns `None` when the stream ends.
///
/// The item is the undelivered (parked) remainder of the previous page, if there is any. Otherwise it is the page that
/// was read ahead, and the following read is started.
async fn yield_page(mut ahead: ReadAhead) -> Option<((Arc<Shard>, Page), ReadAhead)> {
    let shard = Arc::clone(&ahead.shard);
    let waiting_shards = &shard.context.pipeline.waiting_shards;
    // The previous page may have ended exactly at the shard's bound, in which case the reader fetches no further page.
    waiting_shards.add_if_blocked(&shard);
    if shard.has_parked_page() {
        ahead.wait_for_remainder_capacity().await.ok()?;
        let page = shard.take_parked_page()?;
        return Some(((shard, page), ahead));
    }
    ahead.wait_for_page().await;
    let NextPage::Ready(read) = ahead.next else {
        waiting_shards.add_if_blocked(&shard);
        return None;
    };
    let (reader, mut page) = *read;
    if !shard.can_deliver(ahead.generation, Instant::now()).ok()? {
        waiting_shards.add_if_blocked(&shard);
        page.park();
        shard.wait_for_capacity(ahead.generation).await.ok()?;
    }
    page.unpark();
    Some(((shard, page), ReadAhead::start(reader, None, ahead.runtime, ahead.count_guard)))
}
