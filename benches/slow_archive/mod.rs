//! An archive whose writes are slow, and whose published files take no memory.

use std::{sync::Arc, time::Duration};

use kinesis_stream::{
    archive::{
        Archive,
        object_store::{
            self, ObjectStore, ObjectStoreExt,
            memory::InMemory,
            throttle::{ThrottleConfig, ThrottledStore},
        },
    },
    prelude::*,
};
use tokio::time::sleep;

const DELETE_INTERVAL: Duration = Duration::from_millis(20);

/// Subscribes for a new archive. From then on, each write to the archive takes `delay`.
pub(crate) async fn subscribe(
    broker: &ConnectedKinesisBroker,
    stream: KinesisStream,
    delay: Duration,
) -> Result<(Archive, Subscription), KinesisError> {
    let objects = Arc::new(InMemory::new());
    let store = Arc::new(ThrottledStore::new(Arc::clone(&objects), ThrottleConfig::default()));
    let archive = Archive::new(Arc::clone(&store) as Arc<dyn ObjectStore>, "");
    let records = broker.subscribe(archive.resume(stream)).await?;
    store.config_mut(|config| config.wait_put_per_call = delay);
    tokio::spawn(delete_published(objects));
    Ok((archive, records))
}

async fn delete_published(objects: Arc<InMemory>) -> object_store::Result<()> {
    loop {
        for file in objects.list(Some(&"data".into())).try_collect::<Vec<_>>().await? {
            objects.delete(&file.location).await?;
        }
        sleep(DELETE_INTERVAL).await;
    }
}
