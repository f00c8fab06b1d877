//! The global options that select a stream and a consumer, and the clients built from them.

use std::time::Duration;

use anyhow::{Context, Result};
use aws_config::{
    BehaviorVersion, Region, SdkConfig, environment::EnvironmentVariableRegionProvider,
    meta::region::RegionProviderChain, profile::ProfileFileRegionProvider, timeout::TimeoutConfig,
};
use aws_sdk_kinesis::{Client, config::SharedCredentialsProvider};
use clap::{Args, parser::ValueSource};
use kinesis_stream::{DynamoDbLeaseStore, KinesisBroker};

use crate::{
    cli_error::CliError,
    consumer::{Consumer, LeaseGroup, LeaseTable},
    credentials::{self, CredentialSource},
    output,
    postgres::ConnectionString,
    stream_client::StreamClient,
};

/// The region for a local (plain HTTP) endpoint, unless `--region`, the environment or the profile names another.
pub(crate) const LOCAL_REGION: &str = "us-east-1";

/// The timeout for each attempt of an AWS call, so that a dead connection cannot hang the program.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Stream and consumer")]
pub(crate) struct Access {
    /// The name of the stream, or its ARN
    #[arg(short, long, alias = "stream-name", global = true, value_name = "NAME", env = "KINESIS_STREAM_NAME")]
    pub(crate) stream: Option<String>,
    /// Whether `--stream` is on the command line.
    #[arg(skip)]
    pub(crate) is_stream_typed: bool,
    /// The name of the consumer, which is part of the keys of its leases
    #[arg(long, global = true, value_name = "NAME", env = "KINESIS_STREAM_CONSUMER", default_value = "default")]
    pub(crate) consumer: String,
    /// Who has named the consumer. None if it is the default.
    #[arg(skip)]
    pub(crate) consumer_source: Option<ValueSource>,
    /// The table of its leases: in DynamoDB, or with --postgres `name` or `schema.name`
    #[arg(long, global = true, value_name = "NAME", env = "KINESIS_STREAM_TABLE")]
    pub(crate) table: Option<String>,
    /// The PostgreSQL database that has the table, such as `postgres://user@host/database`. A server that is not
    /// local is verified: `?sslrootcert=FILE` names other roots than those of the system, as Amazon RDS needs, and
    /// `?sslmode=disable` turns TLS off
    #[arg(long, global = true, value_name = "URL", env = "KINESIS_STREAM_POSTGRES", hide_env_values = true)]
    pub(crate) postgres: Option<ConnectionString>,
    /// The keys of the table are shard ids alone, as the Kinesis Client Library (KCL) writes them. Such a table has
    /// one consumer, so leave out --consumer
    #[arg(long, global = true)]
    pub(crate) kcl: bool,
    /// The stream as a KCL application with several streams names it, such as 123456789012:orders:1700000000
    #[arg(long, global = true, value_name = "IDENTIFIER", conflicts_with = "kcl")]
    pub(crate) kcl_stream: Option<String>,
    /// The AWS region [default: that of the environment or the profile]
    #[arg(long, global = true, value_name = "REGION")]
    pub(crate) region: Option<String>,
    /// The AWS profile; its credentials outrank those of the environment [default: that of `AWS_PROFILE`]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) profile: Option<String>,
    /// The endpoint of Kinesis, if not that of AWS; a plain http:// endpoint gets test credentials
    #[arg(long, alias = "endpoint-url", global = true, value_name = "URL", env = "KINESIS_STREAM_ENDPOINT")]
    pub(crate) endpoint: Option<String>,
    /// The endpoint of DynamoDB [default: that of --endpoint]
    #[arg(long, global = true, value_name = "URL", env = "KINESIS_STREAM_DYNAMODB_ENDPOINT")]
    pub(crate) dynamodb_endpoint: Option<String>,
}

impl Access {
    pub(crate) fn stream_name(&self) -> Result<&str, CliError> {
        self.stream.as_deref().ok_or_else(|| missing_option_error("--stream NAME", "KINESIS_STREAM_NAME"))
    }

    pub(crate) async fn client(&self) -> Result<Client> {
        Ok(Client::new(&self.config(self.endpoint.as_deref()).await?))
    }

    /// Returns a client for the selected stream. Fails if the stream's ARN names another region than the configured
    /// region.
    pub(crate) async fn stream(&self) -> Result<StreamClient> {
        let name = self.stream_name()?.to_owned();
        let config = self.config(self.endpoint.as_deref()).await?;
        // The SDK would ignore the ARN's region, and look for the stream in the client's region.
        if let (Some(wanted), Some(region)) = (region_of(&name), config.region())
            && wanted != region.as_ref()
        {
            return Err(CliError::Usage(format!("{name} is not in {region}: use --region {wanted}")).into());
        }
        Ok(StreamClient::new(Client::new(&config), name))
    }

    pub(crate) async fn lease_table(&self) -> Result<Option<LeaseTable>> {
        let Some(name) = self.table.clone() else { return Ok(None) };
        let Some(connection) = &self.postgres else {
            let endpoint = self.dynamodb_endpoint.as_ref().or(self.endpoint.as_ref());
            return Ok(Some(LeaseTable::DynamoDb {
                name,
                config: self.config(endpoint.map(String::as_str)).await?.into(),
            }));
        };
        if self.is_for_kcl() {
            let problem = "a table of the KCL is in DynamoDB: leave out --postgres, and KINESIS_STREAM_POSTGRES";
            return Err(CliError::Usage(problem.to_owned()).into());
        }
        Ok(Some(LeaseTable::Postgres { store: connection.store(&name)?, name }))
    }

    pub(crate) async fn consumer(&self) -> Result<Consumer> {
        let stream = self.stream_name()?;
        let table =
            self.lease_table().await?.ok_or_else(|| missing_option_error("--table NAME", "KINESIS_STREAM_TABLE"))?;
        let mut leases = match &table {
            LeaseTable::Postgres { store, .. } => {
                return Ok(Consumer::new(store.clone(), Some(table), &self.consumer, stream));
            }
            LeaseTable::DynamoDb { name, config } => {
                DynamoDbLeaseStore::from_config(name.as_str(), (**config).clone())?
            }
        };
        if self.kcl {
            leases = leases.bare_shard_ids();
        }
        if let Some(stream) = &self.kcl_stream {
            leases = leases.kcl_streams([stream])?;
        }
        Ok(Consumer::new(leases, (!self.is_for_kcl()).then_some(table), &self.consumer, stream))
    }

    /// If no consumer was named and the lease table has exactly one for the stream, selects that consumer.
    ///
    /// Use this only for read-only commands. Errors are ignored here, and left for the command to report.
    pub(crate) async fn with_inferred_consumer(mut self) -> Self {
        if self.consumer_source.is_none()
            && !self.is_for_kcl()
            && let (Some(wanted), Ok(Some(table))) = (&self.stream, self.lease_table().await)
        {
            let consumer_name = |group| match group {
                LeaseGroup::Named { consumer, stream } if stream == *wanted => Some(consumer),
                _ => None,
            };
            let consumers: Vec<_> =
                table.groups().await.unwrap_or_default().into_iter().filter_map(consumer_name).collect();
            if let [only] = &consumers[..]
                && *only != self.consumer
            {
                output::print_stderr(&format!(
                    "note: showing {only}, the only consumer of {wanted} in {}",
                    table.name()
                ));
                self.consumer.clone_from(only);
            }
        }
        self
    }

    /// Returns the consumer name to display. A KCL application is named after its lease table.
    pub(crate) fn consumer_label(&self) -> &str {
        self.table.as_ref().filter(|_| self.is_for_kcl()).unwrap_or(&self.consumer)
    }

    /// Returns whether the lease table belongs to the Kinesis Client Library (KCL), which must be able to read the
    /// checkpoints.
    pub(crate) fn is_for_kcl(&self) -> bool {
        self.kcl || self.kcl_stream.is_some()
    }

    /// Returns a broker for the commands that read or publish records themselves. It is not connected to the consumer's
    /// lease table.
    pub(crate) async fn broker(&self) -> Result<KinesisBroker> {
        Ok(KinesisBroker::from_config(self.config(self.endpoint.as_deref()).await?))
    }

    /// Loads the SDK configuration for `endpoint`, or for AWS if it is `None`. A plain HTTP endpoint is treated as a
    /// local emulator, which gets a default region and test credentials.
    async fn config(&self, endpoint: Option<&str>) -> Result<SdkConfig> {
        let timeouts = TimeoutConfig::builder().operation_attempt_timeout(ATTEMPT_TIMEOUT).build();
        let mut loader = aws_config::defaults(BehaviorVersion::latest()).timeout_config(timeouts);
        if let Some(endpoint) = endpoint {
            anyhow::ensure!(
                !endpoint.is_empty(),
                "an endpoint is empty: give its URL, or unset its variable to use AWS"
            );
            loader = loader.endpoint_url(endpoint);
        }
        let is_local = endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"));
        let mut profile_region = ProfileFileRegionProvider::builder();
        if let Some(profile) = &self.profile {
            check_profile(profile).await?;
            profile_region = profile_region.profile_name(profile);
            loader = loader.profile_name(profile);
        }
        let region = RegionProviderChain::first_try(self.region.clone().map(Region::new))
            .or_else(EnvironmentVariableRegionProvider::new())
            .or_else(profile_region.build())
            .or_else(is_local.then_some(Region::from_static(LOCAL_REGION)))
            .region()
            .await;
        if region.is_some() || self.profile.is_some() {
            loader = loader.region(region);
        }
        // `CredentialSource` needs the resolved region, so load with placeholder keys and replace them below.
        let config = loader.credentials_provider(credentials::test_keys()).load().await;
        config.region().context("no AWS region is known: use --region, or set AWS_REGION")?;
        let source = CredentialSource { profile: self.profile.clone(), region: config.region().cloned(), is_local };
        Ok(config.into_builder().credentials_provider(SharedCredentialsProvider::new(source)).build())
    }
}

/// Fails if the AWS profile does not exist. The SDK would continue without the profile.
#[expect(clippy::default_trait_access, reason = "the types are of crates that are no dependencies")]
async fn check_profile(name: &str) -> Result<()> {
    let profiles = aws_config::profile::load(&Default::default(), &Default::default(), &Default::default(), None).await;
    let profiles = profiles.context("cannot read the AWS profiles")?;
    if profiles.get_profile(name).is_some() {
        return Ok(());
    }
    let mut known: Vec<_> = profiles.profiles().collect();
    known.sort_unstable();
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    Err(CliError::Usage(format!("--profile: there is no AWS profile {name}; the AWS config files have {known}")).into())
}

fn region_of(stream: &str) -> Option<&str> {
    stream.strip_prefix("arn:")?.split(':').nth(2)
}

fn missing_option_error(option: &str, variable: &str) -> CliError {
    CliError::Usage(format!("{option} is missing; the variable {variable} can set it, too"))
}
