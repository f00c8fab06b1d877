//! An object store in memory, on which publishing a file is a write of the [`World`].

use std::{fmt, fmt::Write, sync::Arc};

use bytes::Bytes;
use futures::stream::BoxStream;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, memory::InMemory, path::Path,
};

use super::world::{Row, World};
use crate::{
    Delivery,
    sinks::archive::{EncodeError, Encoder},
};

/// A file with one row in each line. A row weighs as much as its payload.
#[derive(Default)]
pub(super) struct Rows(String);

impl Encoder<Bytes> for Rows {
    fn extension(&self) -> &'static str {
        "txt"
    }

    fn add(&mut self, item: &Delivery) -> Result<usize, EncodeError> {
        let Row { shard, arrived_at } = Row::of(item);
        writeln!(self.0, "{shard} {arrived_at}").unwrap();
        Ok(item.payload().len())
    }

    fn finish(self) -> Result<Vec<u8>, EncodeError> {
        Ok(self.0.into_bytes())
    }
}

fn parse_row(line: &str) -> Row {
    let (shard, arrived_at) = line.split_once(' ').unwrap();
    Row { shard: shard.parse().unwrap(), arrived_at: arrived_at.parse().unwrap() }
}

pub(super) struct Bucket {
    objects: InMemory,
    world: Arc<World>,
}

impl Bucket {
    pub(super) fn new(world: &Arc<World>) -> Self {
        Self { objects: InMemory::new(), world: Arc::clone(world) }
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bucket").finish_non_exhaustive()
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a bucket")
    }
}

#[async_trait::async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.objects.put_opts(location, payload, options).await
    }

    async fn put_multipart_opts(&self, path: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.objects.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.objects.get_opts(location, options).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.objects.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.objects.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.objects.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let content = self.objects.get(from).await?.bytes().await?;
        let rows = str::from_utf8(&content).unwrap().lines().map(parse_row).collect();
        let written = self.world.write(rows).await;
        written.map_err(|failure| Error::Generic { store: "simulated", source: failure.into() })?;
        self.objects.copy_opts(from, to, options).await
    }
}
