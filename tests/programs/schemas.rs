//! More schema lookups at once than `GlueSchemas` runs concurrently.

use std::sync::Arc;

use kinesis_stream::{GlueSchemas, prelude::*};
use tokio::time::sleep;

use crate::seconds;

/// A registry in which each lookup takes two seconds.
fn registry() -> GlueSchemas<()> {
    GlueSchemas::new(|_| sleep(seconds(2)).map(|()| anyhow::Ok(Some(()))))
}

async fn get(schemas: &GlueSchemas<()>, number: u32) -> Result<Arc<()>, HandlerError> {
    schemas.get(format!("735680ff-09ea-4944-87a4-{number:012x}").parse().unwrap()).await
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_lookups_waits_for_a_registry_that_answers() {
    let schemas = registry();
    let results = future::join_all((0..3_500).map(|number| get(&schemas, number))).await;
    assert_eq!(results.iter().filter(|result| result.is_err()).count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_lookups_survives_a_pause_in_which_it_is_not_polled() {
    let schemas = registry();
    let mut results = futures::stream::iter(0..2_500).map(|number| get(&schemas, number)).buffer_unordered(2_500);
    results.next().await.unwrap().unwrap();
    sleep(seconds(10)).await;
    assert_eq!(results.filter(|result| future::ready(result.is_err())).count().await, 0);
}

#[tokio::test(start_paused = true)]
async fn good_ids_are_found_while_a_minority_of_the_lookups_hang() {
    let schemas = GlueSchemas::new(|id| {
        let hangs = id.to_string().ends_with(['0', '1', '2', '3']);
        sleep(seconds(if hangs { 60 } else { 1 })).map(|()| anyhow::Ok(Some(())))
    });
    let results = future::join_all((0..4_800).map(|number| get(&schemas, number))).await;
    assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 3_600);
}
