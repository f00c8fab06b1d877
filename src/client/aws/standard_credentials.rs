//! Provides credentials from the SDK's default provider chain.
//!
//! **Why not the SDK's provider directly.** A chain reads the profile files once and caches their contents, but another
//! program may rotate the keys in those files, for example every hour. So the chain is rebuilt for the next load if it
//! failed or returned credentials without an expiry. A chain that returned expiring credentials is kept, because it
//! holds the tokens needed to refresh them.

use std::sync::Mutex;

use aws_config::{BehaviorVersion, Region};
use aws_credential_types::provider::{ProvideCredentials, SharedCredentialsProvider, error::CredentialsError, future};

use crate::util::mutex::lock;

/// A credentials provider that wraps the SDK's default chain, and rebuilds the chain to pick up rotated keys.
#[derive(Debug)]
pub(crate) struct StandardCredentials {
    region: Option<Region>,
    cached_chain: Mutex<Option<SharedCredentialsProvider>>,
}

impl StandardCredentials {
    /// Creates the provider. `region` is used by the providers in the chain that call AWS services.
    pub(crate) fn new(region: Option<Region>) -> Self {
        Self { region, cached_chain: Mutex::default() }
    }

    /// Builds a new default chain from the current environment and profile settings.
    async fn build_chain(&self) -> Result<SharedCredentialsProvider, CredentialsError> {
        let loaded = aws_config::defaults(BehaviorVersion::latest()).region(self.region.clone()).load().await;
        loaded.credentials_provider().ok_or_else(|| CredentialsError::not_loaded("the SDK has no chain of providers"))
    }
}

impl ProvideCredentials for StandardCredentials {
    /// Loads credentials from the SDK's default chain. The chain is kept only if it returned expiring credentials,
    /// because it holds the tokens to refresh them. Otherwise the next load rebuilds it, and so picks up rotated keys
    /// in the profile files.
    fn provide_credentials<'a>(&'a self) -> future::ProvideCredentials<'a>
    where
        Self: 'a,
    {
        future::ProvideCredentials::new(async {
            let kept = lock(&self.cached_chain).take();
            let chain = match kept {
                Some(chain) => chain,
                None => self.build_chain().await?,
            };
            let credentials = chain.provide_credentials().await?;
            if credentials.expiry().is_some() {
                *lock(&self.cached_chain) = Some(chain);
            }
            Ok(credentials)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{env, fs, process::Command};

    use super::*;

    /// Loads the credentials of a profile whose keys are replaced after the first load.
    fn load_twice(file: &str) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let chain = StandardCredentials::new(Some(Region::from_static("us-east-1")));
        for key in ["first", "second"] {
            fs::write(file, format!("[default]\naws_access_key_id={key}\naws_secret_access_key=secret\n")).unwrap();
            assert_eq!(runtime.block_on(chain.provide_credentials()).unwrap().access_key_id(), key);
        }
    }

    // L3
    #[test]
    fn keys_that_are_replaced_in_a_profile_are_picked_up() {
        const FILE: &str = "AWS_SHARED_CREDENTIALS_FILE";
        const CHILD: &str = "KINESIS_STREAM_READS_A_PROFILE";
        if env::var(CHILD).is_ok() {
            return load_twice(&env::var(FILE).unwrap());
        }
        let file = env::temp_dir().join(format!("kinesis-stream-{}", uuid::Uuid::new_v4()));
        let this = "client::aws::standard_credentials::tests::keys_that_are_replaced_in_a_profile_are_picked_up";
        // The environment of a process cannot be changed safely, so a child has another one.
        let child = Command::new(env::current_exe().unwrap())
            .args(["--exact", this])
            .env_clear()
            .envs([(FILE, file.as_os_str()), (CHILD, "1".as_ref())])
            .output()
            .unwrap();
        let _ = fs::remove_file(&file);
        let said = String::from_utf8_lossy(&child.stdout);
        assert!(child.status.success() && said.contains("1 passed"), "{said}");
    }
}
