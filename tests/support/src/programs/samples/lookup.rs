//! Steps in front of the sink that reorder and fail, as calls to a service do.

use std::{process, time::Duration};

use kinesis_stream::prelude::*;
use tokio::time::sleep;

use crate::Rng;

/// Looks up 64 items at a time. One lookup in 50 is slow, so later items overtake it. One first attempt in 100 fails.
pub fn looked_up<T, E>(
    items: impl Stream<Item = Result<Delivery<T>, E>>,
) -> impl Stream<Item = Result<Delivery<T>, E>> {
    let mut rng = Rng(process::id().into());
    let look_up = move |item: Delivery<T>| {
        let (is_slow, fails) = (rng.one_in(50), rng.one_in(100) && item.attempt() == 1);
        async move {
            if is_slow {
                sleep(Duration::from_millis(300)).await;
            }
            if fails {
                item.nack_because("the lookup failed");
                return Ok(None);
            }
            Ok(Some(item))
        }
    };
    items.map_ok(look_up).try_buffer_unordered(64).try_filter_map(future::ok)
}
