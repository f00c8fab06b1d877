use std::{collections::HashMap, sync::Arc};

use kinesis_stream::prelude::*;
use tokio::{
    sync::{Mutex, Semaphore},
    time::{Duration, timeout},
};

trait Webhooks {
    async fn post(&self, tenant: &str, event: &[u8]) -> anyhow::Result<()>;
}

async fn post_all(events: Subscription, webhooks: &impl Webhooks) -> Result<(), KinesisError> {
    let tenants = Mutex::new(HashMap::new());
    let shared = Semaphore::new(64);
    let post = async |event: &Delivery| {
        let tenant = event.partition_key().unwrap_or_default();
        let new = || Arc::new(Semaphore::new(4));
        let own = Arc::clone(tenants.lock().await.entry(tenant.to_owned()).or_insert_with(new));
        // In this order, a record that waits for its tenant holds no shared permit, and does not time out.
        let _own = own.acquire().await?;
        let _shared = shared.acquire().await?;
        // Another instance may have the shard by now. This answer uses no attempt, and pauses no other shard.
        if !event.lease().is_held() {
            return Err(HandlerError::overloaded("the lease has ended during the wait").into());
        }
        timeout(Duration::from_secs(10), webhooks.post(tenant, event.payload())).await?
    };
    events.handle(10_000, post).await
}
