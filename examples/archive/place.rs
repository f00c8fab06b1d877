//! Where the archive is: in a folder, or on a test server.

use std::{fs, sync::Arc};

use kinesis_stream::archive::object_store::{ObjectStore, local::LocalFileSystem};
use kinesis_stream_support::programs::Failure;

#[derive(Debug, clap::Args)]
pub(crate) struct Place {
    /// A folder, or the endpoint of an S3-compatible server
    pub(crate) store: String,
    /// The prefix of the archive
    pub(crate) prefix: String,
    /// Whether the files are Parquet
    #[arg(long)]
    pub(crate) parquet: bool,
}

impl Place {
    pub(crate) fn open(&self) -> Result<Arc<dyn ObjectStore>, Failure> {
        if self.store.contains("://") {
            return bucket(&self.store);
        }
        fs::create_dir_all(&self.store).map_err(|cause| format!("cannot create {}: {cause}", self.store))?;
        Ok(Arc::new(LocalFileSystem::new_with_prefix(&self.store)?.with_fsync(true)))
    }
}

/// The bucket of `.ci/with-seaweedfs`. On AWS, use `broker.s3_store(..)`.
#[cfg(feature = "object-store-aws")]
fn bucket(endpoint: &str) -> Result<Arc<dyn ObjectStore>, Failure> {
    use kinesis_stream::archive::object_store::{
        aws::AmazonS3Builder,
        throttle::{ThrottleConfig, ThrottledStore},
    };

    let server = AmazonS3Builder::new().with_endpoint(endpoint).with_allow_http(true).with_region("us-east-1");
    let bucket =
        server.with_access_key_id("test").with_secret_access_key("test").with_bucket_name("archive").build()?;
    // With the latency of a remote store, more kills and pauses hit a commit.
    let latency =
        ThrottleConfig { wait_put_per_call: std::time::Duration::from_millis(100), ..ThrottleConfig::default() };
    Ok(Arc::new(ThrottledStore::new(bucket, latency)))
}

#[cfg(not(feature = "object-store-aws"))]
fn bucket(endpoint: &str) -> Result<Arc<dyn ObjectStore>, Failure> {
    Err(format!("to reach {endpoint}, build with `--features object-store-aws`").into())
}
