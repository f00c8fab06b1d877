//! The archive, on an object store in memory that fails now and then.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, TryStreamExt, stream::BoxStream};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, memory::InMemory, path::Path,
};

use super::{
    item::{Flow, Item, Payload},
    oracle::Place,
    plan::Folding,
    position_sinks::add_to_fold,
    world::{Failure, World},
};
use crate::{
    Delivery, KinesisError,
    simulation::model::harness::millis,
    sinks::archive::{Archive, EncodeError, Encoder, Files},
    util::mutex::lock,
};

/// The objects, which all processes share.
#[derive(Default)]
pub(super) struct Bucket {
    objects: InMemory,
    /// The files that the oracle knows.
    published: Mutex<BTreeSet<Path>>,
}

/// The objects and the known files at one moment.
pub(super) struct BucketBackup(InMemory, BTreeSet<Path>);

impl Bucket {
    pub(super) fn backup(&self) -> BucketBackup {
        BucketBackup(self.objects.fork(), lock(&self.published).clone())
    }

    pub(super) fn restore(&self, BucketBackup(objects, published): BucketBackup) {
        let paths = |store: &InMemory| at_once(store.list(None).map_ok(|file| file.location).try_collect::<Vec<_>>());
        for path in paths(&self.objects).unwrap() {
            at_once(self.objects.delete(&path)).unwrap();
        }
        for path in paths(&objects).unwrap() {
            let content = at_once(at_once(objects.get(&path)).unwrap().bytes()).unwrap();
            at_once(self.objects.put(&path, content.into())).unwrap();
        }
        *lock(&self.published) = published;
    }

    /// Copies an object, which is how the archive publishes a file. Returns the items of a file that is new.
    async fn copy(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<Vec<Item>> {
        self.objects.copy_opts(from, to, options).await?;
        let content = self.objects.get(to).await?.bytes().await?;
        let is_new = lock(&self.published).insert(to.clone());
        Ok(str::from_utf8(&content).unwrap().lines().filter(|_| is_new).map(Item::from_line).collect())
    }
}

/// The archive of one subscription.
pub(super) fn open(world: &Arc<World>) -> Archive {
    Archive::new(Arc::new(Store(Arc::clone(world))), "")
}

/// Writes a flow to the archive.
pub(super) async fn write(
    world: &Arc<World>,
    archive: &Archive,
    flow: Flow,
    folding: Folding,
) -> Result<(), KinesisError> {
    let world = Arc::clone(world);
    let lines = move || Lines(String::new(), Arc::clone(&world));
    let files = Files::new(lines).max_bytes(folding.items).max_wait(millis(folding.wait));
    let files = files.max_total_bytes(folding.memory);
    archive.write(flow, files).boxed().await
}

/// A file with one item in each line.
struct Lines(String, Arc<World>);

impl Encoder<Payload> for Lines {
    fn extension(&self) -> &'static str {
        "txt"
    }

    fn add(&mut self, delivery: &Delivery<Payload>) -> Result<usize, EncodeError> {
        Ok(add_to_fold(&self.1, delivery, |item| self.0.push_str(&item.to_line()))?)
    }

    fn finish(self) -> Result<Vec<u8>, EncodeError> {
        Ok(self.0.into_bytes())
    }
}

/// The bucket behind the faults of a sink.
struct Store(Arc<World>);

impl Store {
    fn error(&self, failure: Failure) -> Error {
        self.0.oracle().note(&format!("a call on the object store fails: {failure}"));
        Error::Generic { store: "simulated", source: failure.into() }
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").finish_non_exhaustive()
    }
}

impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("simulated")
    }
}

/// The result of the bucket, which responds at once.
fn at_once<T>(answer: impl Future<Output = T>) -> T {
    answer.now_or_never().expect("the bucket answers at once")
}

#[async_trait::async_trait]
impl ObjectStore for Store {
    async fn put_opts(&self, path: &Path, content: PutPayload, options: PutOptions) -> Result<PutResult> {
        let staged = path.as_ref().strip_prefix("_staging/").and_then(|name| name.split_once('-'));
        let (shard, path) = (staged.map(|(shard, _)| shard.parse().unwrap()), path.clone());
        let put = move |world: &World| Ok(at_once(world.bucket.objects.put_opts(&path, content, options)));
        self.0.call(shard.into_iter().collect(), put).await.map_err(|failure| self.error(failure))?
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let (from, to) = (from.clone(), to.clone());
        let copy = move |world: &World| {
            Ok(at_once(world.bucket.copy(&from, &to, options)).map(|items| world.oracle().written(Place::Sink, &items)))
        };
        self.0.call(Vec::new(), copy).await.map_err(|failure| self.error(failure))?
    }

    async fn put_multipart_opts(&self, path: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.0.bucket.objects.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.0.bucket.objects.get_opts(path, options).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.0.bucket.objects.delete_stream(paths)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.0.bucket.objects.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.0.bucket.objects.list_with_delimiter(prefix).await
    }
}
