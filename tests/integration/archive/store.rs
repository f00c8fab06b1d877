//! An object store in memory, one of whose writes goes wrong.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use futures::stream::BoxStream;
use kinesis_stream::archive::object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, memory::InMemory, path::Path,
};
use tokio::{
    sync::Notify,
    time::{Duration, sleep},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Fail,
    /// As a client does whose retries run out.
    FailAfterAMinute,
    ApplyThenFail,
    /// As a client does after a lost response.
    ApplyTwice,
    /// Until `resume` is notified.
    Pause,
    /// A copy succeeds and does nothing.
    DropCopy,
    /// Applies to every put.
    IgnoreConditions,
    /// These apply to every later write, until the store is repaired.
    Deny,
    DenyUploads,
    Outage,
}

#[derive(Debug)]
pub(super) struct FaultyStore {
    inner: Arc<InMemory>,
    fault: Fault,
    nth: usize,
    writes: AtomicUsize,
    is_repaired: AtomicBool,
    pub(super) resume: Notify,
}

impl FaultyStore {
    /// `nth` counts puts and copies, from 0.
    pub(super) fn new(inner: &Arc<InMemory>, fault: Fault, nth: usize) -> Arc<Self> {
        let (writes, is_repaired, resume) = Default::default();
        Arc::new(Self { inner: Arc::clone(inner), fault, nth, writes, is_repaired, resume })
    }

    pub(super) fn repair(&self) {
        self.is_repaired.store(true, Ordering::Relaxed);
    }

    pub(super) fn was_hit(&self) -> bool {
        self.writes.load(Ordering::Relaxed) > self.nth
    }

    async fn write<T, F>(&self, path: &Path, apply: impl Fn() -> F + Send) -> Result<T>
    where
        F: Future<Output = Result<T>> + Send,
    {
        let number = self.writes.fetch_add(1, Ordering::Relaxed);
        if number >= self.nth && !self.is_repaired.load(Ordering::Relaxed) {
            let is_upload = path.as_ref().starts_with("_staging");
            if self.fault == Fault::Deny || self.fault == Fault::DenyUploads && is_upload {
                return Err(Error::PermissionDenied { path: path.to_string(), source: "injected".into() });
            } else if self.fault == Fault::Outage {
                return Err(Error::Generic { store: "faulty", source: "injected".into() });
            }
        }
        if number == self.nth {
            if matches!(self.fault, Fault::ApplyThenFail | Fault::ApplyTwice) {
                drop(apply().await);
            }
            match self.fault {
                Fault::Fail | Fault::FailAfterAMinute | Fault::ApplyThenFail => {
                    if self.fault == Fault::FailAfterAMinute {
                        sleep(Duration::from_mins(1)).await;
                    }
                    return Err(Error::Generic { store: "faulty", source: "injected".into() });
                }
                Fault::Pause => self.resume.notified().await,
                _ => {}
            }
        }
        apply().await
    }
}

impl fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at write {}", self.fault, self.nth)
    }
}

#[async_trait::async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(&self, path: &Path, content: PutPayload, options: PutOptions) -> Result<PutResult> {
        let options = if self.fault == Fault::IgnoreConditions { PutOptions::default() } else { options };
        self.write(path, || self.inner.put_opts(path, content.clone(), options.clone())).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        if self.fault == Fault::DropCopy && self.writes.load(Ordering::Relaxed) == self.nth {
            return self.write(to, || async { Ok(()) }).await;
        }
        self.write(to, || self.inner.copy_opts(from, to, options.clone())).await
    }

    async fn put_multipart_opts(&self, path: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.inner.get_opts(path, options).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.inner.delete_stream(paths)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }
}
