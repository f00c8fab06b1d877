//! Sends calls to the lease table, creates the table if necessary, and builds the error messages.

use std::{
    error::Error,
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use aws_sdk_dynamodb::{
    Client,
    config::http::HttpResponse,
    error::{ProvideErrorMetadata, SdkError},
    operation::{
        create_table::{CreateTableError, builders::CreateTableFluentBuilder},
        describe_table::DescribeTableError,
    },
    types::{AttributeDefinition, BillingMode, KeySchemaElement, KeyType, ScalarAttributeType, TableStatus},
};
use tokio::time::{Instant, sleep};

use super::{attribute::KEY, client::ClientSource};
use crate::{
    client::aws::classify,
    error::{
        KinesisError,
        service::{FailureKind, StoreError, StoreErrorKind},
    },
};

/// How long one call waits for a table that is being created. The library abandons a call after one renewal interval,
/// which is 3 s by default. This timeout is shorter, so that the call fails with an error that explains the wait.
const CREATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The interval between status checks on a table that is being created.
const CREATION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long after the first call a "not found" error counts as temporary, if `create_if_missing` is set. A new table
/// becomes visible to DynamoDB's hosts at different times, so one host may report it as missing after another host has
/// served it.
const NEW_TABLE_GRACE_PERIOD: Duration = Duration::from_mins(1);

/// A lease table and the client that accesses it.
#[derive(Clone, Debug)]
pub(super) struct Table {
    pub(super) name: Arc<str>,
    pub(super) source: ClientSource,
    pub(super) create_if_missing: bool,
    /// Whether any call has succeeded. If the table goes missing after that, it was deleted on purpose, so it is not
    /// created again.
    has_existed: Arc<AtomicBool>,
    /// The start time of the first call, from which [`NEW_TABLE_GRACE_PERIOD`] is measured.
    first_call_at: Arc<OnceLock<Instant>>,
}

/// Identifies a call in error messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallLabel<'a> {
    pub(super) operation: &'static str,
    /// The row's hash key, or `None` if the call is not for a single row.
    pub(super) row: Option<&'a str>,
}

impl Table {
    /// Creates a handle to the table `name`. Fails if `name` is neither a valid table name nor a table ARN.
    pub(super) fn new(name: Arc<str>, source: ClientSource) -> Result<Self, KinesisError> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
        let bare = parse_table_arn(&name).map_or(&*name, |(_, bare)| bare);
        if !(3..=255).contains(&bare.len()) || !bare.chars().all(allowed) {
            let limit = "3 to 255 letters, digits, '_', '.' and '-', or \
                         arn:<partition>:dynamodb:<region>:<account>:table/<name>";
            return Err(KinesisError::invalid("lease table", format!("expected {limit}; given: {name:?}")));
        }
        Ok(Self { name, source, create_if_missing: false, has_existed: Arc::default(), first_call_at: Arc::default() })
    }

    /// Makes a DynamoDB call on the lease table with `send`, and converts a failure into a `StoreError`. If the table
    /// is missing, `create_if_missing` is set and no call has succeeded yet, creates the table and retries the call
    /// once.
    pub(super) async fn call<T, E, F>(
        &self,
        label: CallLabel<'_>,
        send: impl Fn(Client) -> F + Send + Sync,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, SdkError<E, HttpResponse>>> + Send,
        E: ProvideErrorMetadata + Error + Send + Sync + 'static,
        T: Send,
    {
        self.first_call_at.get_or_init(Instant::now);
        let client = self.source.client().await?;
        self.check_region(&client)?;
        let mut response = send(client.clone()).await;
        if let Err(error) = &response
            && classify::kind_and_detail(error).0 == FailureKind::NotFound
            && self.create_if_missing
            && !self.has_existed.load(Ordering::Relaxed)
        {
            self.create(&client).await?;
            response = send(client.clone()).await;
        }
        match response {
            Ok(response) => {
                self.has_existed.store(true, Ordering::Relaxed);
                Ok(response)
            }
            Err(error) => Err(self.call_error(label, &client, error)),
        }
    }

    /// Fails if the table is given by an ARN whose region is not the client's region. An ARN can refer to a table in
    /// another account, but not in another region.
    fn check_region(&self, client: &Client) -> Result<(), StoreError> {
        match (parse_table_arn(&self.name), client.config().region()) {
            (Some((wanted, _)), Some(region)) if wanted != region.as_ref() => {
                let text = format!("table {:?} is not in {region}: give the lease store region({wanted:?})", self.name);
                Err(StoreError::new(text).with_kind(StoreErrorKind::Unusable))
            }
            _ => Ok(()),
        }
    }

    /// Creates the table and waits up to [`CREATION_TIMEOUT`] for it to become active.
    ///
    /// Another instance may create the table concurrently. Each step depends only on the table's current state, so the
    /// next call can continue after an abandoned call.
    async fn create(&self, client: &Client) -> Result<(), StoreError> {
        let deadline = Instant::now() + CREATION_TIMEOUT;
        match create_table_request(client, &self.name).send().await {
            Ok(_) => tracing::info!(table = %self.name, "creating the lease table"),
            Err(error) if error.as_service_error().is_some_and(CreateTableError::is_resource_in_use_exception) => {}
            Err(error) => {
                return Err(self.call_error(CallLabel { operation: "CreateTable", row: None }, client, error));
            }
        }
        while !self.is_active(client).await? {
            if Instant::now() + CREATION_POLL_INTERVAL > deadline {
                let table = &self.name;
                let words = "is being created and not active yet, which takes some seconds; the library retries";
                return Err(StoreError::new(format!("table {table:?} {words}")));
            }
            sleep(CREATION_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns whether DynamoDB reports the lease table as `ACTIVE`. `create` polls this while it waits for a new
    /// table.
    async fn is_active(&self, client: &Client) -> Result<bool, StoreError> {
        match client.describe_table().table_name(&*self.name).send().await {
            Ok(described) => Ok(described.table().and_then(|table| table.table_status()) == Some(&TableStatus::Active)),
            // A new table takes a while to become visible everywhere.
            Err(error) if error.as_service_error().is_some_and(DescribeTableError::is_resource_not_found_exception) => {
                Ok(false)
            }
            Err(error) => Err(self.call_error(CallLabel { operation: "DescribeTable", row: None }, client, error)),
        }
    }

    /// Returns whether this or another instance may have just created the table, so that a "not found" error may be
    /// temporary.
    fn may_be_new(&self) -> bool {
        self.create_if_missing && self.first_call_at.get().is_some_and(|at| at.elapsed() < NEW_TABLE_GRACE_PERIOD)
    }

    /// Converts an SDK error into a classified `StoreError` that names the table, the operation, the cause and the
    /// remedy. A credentials error also triggers a reload of the credentials.
    fn call_error<E>(&self, label: CallLabel<'_>, client: &Client, error: SdkError<E, HttpResponse>) -> StoreError
    where
        E: ProvideErrorMetadata + Error + Send + Sync + 'static,
    {
        let (kind, detail) = classify::kind_and_detail(&error);
        let may_be_new = kind == FailureKind::NotFound && self.may_be_new();
        let region = client.config().region().map_or("none", AsRef::as_ref);
        let defect = TableDefect::from_error(error.code(), error.message());
        let remedy = match kind {
            _ if defect == Some(TableDefect::KmsKey) => {
                "; the table's KMS key is unusable: enable it, or cancel its deletion. Keep the table, since it holds \
                 the checkpoints"
                    .to_owned()
            }
            _ if defect == Some(TableDefect::PrimaryKey) => format!(
                "; the table has another key: give the leases a table whose only key is {KEY:?}, a string (HASH), as the \
                 documentation of DynamoDbLeaseStore shows"
            ),
            _ if may_be_new => {
                "; there is no such table yet: a new one is not visible everywhere at once, and the library retries"
                    .to_owned()
            }
            FailureKind::NotFound => format!(
                "; there is no such table in region {region:?}: look at the region, create the table as the \
                 documentation of DynamoDbLeaseStore shows, or call create_if_missing()"
            ),
            FailureKind::Denied if is_kms_denial(error.message()) => {
                "; it needs credentials that allow kms:Decrypt on the key with which this table is encrypted".to_owned()
            }
            FailureKind::Denied => {
                format!("; it needs credentials that allow dynamodb:{} on this table", label.operation)
            }
            FailureKind::Throttled => {
                "; the table has no capacity left: bill it on demand, or provision more".to_owned()
            }
            FailureKind::Unreachable => {
                let endpoint = self.source.endpoint().map(|url| format!(", {url}")).unwrap_or_default();
                let proxy = self.source.proxy().map(|proxy| format!(", through the proxy {proxy}")).unwrap_or_default();
                format!("; check the network, the endpoint and the region ({region}{endpoint}{proxy})")
            }
            _ => String::new(),
        };
        let table = &self.name;
        let is_denied = matches!(error.code(), Some("AccessDeniedException" | "AccessDenied" | "NotAuthorized"));
        let store_kind = match kind {
            _ if defect.is_some() || is_denied => StoreErrorKind::Unusable,
            FailureKind::NotFound if !may_be_new => StoreErrorKind::Unusable,
            // An unknown access key or a wrong signature may be fixed by refreshed credentials.
            FailureKind::Denied | FailureKind::Credentials => StoreErrorKind::Credentials,
            _ => StoreErrorKind::Temporary,
        };
        if store_kind == StoreErrorKind::Credentials {
            self.source.on_credentials_refused();
        }
        let failure =
            StoreError::new(format!("table {table:?}, {label} failed: {detail}{remedy}")).with_kind(store_kind);
        if classify::is_service_error(&error) { failure.with_included_source(error) } else { failure.caused_by(error) }
    }
}

/// Returns the region and the table name from a table ARN, or `None` if `table` is not a table ARN.
fn parse_table_arn(table: &str) -> Option<(&str, &str)> {
    let (partition, rest) = table.strip_prefix("arn:")?.split_once(':')?;
    let (region, rest) = rest.strip_prefix("dynamodb:")?.split_once(':')?;
    let (account, name) = rest.split_once(":table/")?;
    let is_account = account.len() == 12 && account.bytes().all(|byte| byte.is_ascii_digit());
    (!partition.is_empty() && !region.is_empty() && is_account).then_some((region, name))
}

/// Returns whether the error `message` shows that KMS denied the call. DynamoDB reports such a denial with the same
/// error code as its own denials.
fn is_kms_denial(message: Option<&str>) -> bool {
    message.is_some_and(|message| message.contains("KMS key") || message.contains("kms:Decrypt"))
}

/// A problem with the table that makes DynamoDB fail calls with a `ValidationException`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TableDefect {
    /// The table's KMS key is disabled or pending deletion.
    KmsKey,
    /// The table has the wrong primary key. Every call passes a row's key in the same form, so a key mismatch must come
    /// from the table's schema.
    PrimaryKey,
}

impl TableDefect {
    /// Recognizes an unusable KMS key or a wrong primary key of the lease table from a DynamoDB error's code and
    /// message, so that the `StoreError` can give the remedy. Returns `None` unless the error is a
    /// `ValidationException` with a recognized message.
    fn from_error(code: Option<&str>, message: Option<&str>) -> Option<Self> {
        let message = message.filter(|_| code == Some("ValidationException"))?.to_lowercase();
        let contains_any = |phrases: &[&str]| phrases.iter().any(|phrase| message.contains(phrase));
        // Match only these exact phrases. The advice for a wrong primary key is to use another table, which abandons
        // the checkpoints.
        let mismatches =
            ["key element does not match", "conditions on the keys", "missing the key", "type mismatch for key"];
        if contains_any(&["kms ", ".kms.", ":kms:"]) {
            Some(Self::KmsKey)
        } else {
            contains_any(&mismatches).then_some(Self::PrimaryKey)
        }
    }
}

/// Builds the `CreateTable` request. Like the KCL's table, the table has the lease key as its hash key and defines
/// nothing else.
fn create_table_request(client: &Client, name: &str) -> CreateTableFluentBuilder {
    let key = KeySchemaElement::builder().attribute_name(KEY).key_type(KeyType::Hash).build();
    let attribute = AttributeDefinition::builder().attribute_name(KEY).attribute_type(ScalarAttributeType::S).build();
    client
        .create_table()
        .table_name(name)
        .billing_mode(BillingMode::PayPerRequest)
        .set_key_schema(key.ok().map(|key| vec![key]))
        .set_attribute_definitions(attribute.ok().map(|attribute| vec![attribute]))
}

impl fmt::Display for CallLabel<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.row {
            Some(row) => write!(f, "row {row:?}: {}", self.operation),
            None => f.write_str(self.operation),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DynamoDbLeaseStore, LeaseStore, client::aws::canned::Canned};

    #[tokio::test]
    async fn the_arn_of_a_table_is_sent_as_its_name_unless_it_is_in_another_region() {
        let canned = Canned::new([(200, r#"{"Items":[]}"#)]);
        let arn = |region| format!("arn:aws:dynamodb:{region}:123456789012:table/leases");
        let store = |region| DynamoDbLeaseStore::from_config(arn(region), canned.config().build()).unwrap();
        store("us-east-1").leases("c", "s").await.unwrap();
        let refused = store("eu-west-1").leases("c", "s").await.unwrap_err();
        assert_eq!(refused.kind(), StoreErrorKind::Unusable);
        assert!(refused.to_string().ends_with(r#"give the lease store region("eu-west-1")"#), "{refused}");
        let [scan] = &canned.requests()[..] else { panic!("{:?}", canned.requests()) };
        assert!(scan.contains(&format!(r#""TableName":"{}""#, arn("us-east-1"))), "{scan}");
    }

    #[tokio::test]
    async fn a_denial_by_kms_names_the_permission_on_the_key() {
        let table = [
            ("KMS key access denied error: AWSKMSException", "allow kms:Decrypt on the key"),
            ("role/reader is not authorized to perform: kms:Decrypt", "allow kms:Decrypt on the key"),
            ("role/KMS-kms is not authorized to perform: dynamodb:Scan", "allow dynamodb:Scan on this table"),
        ];
        for (message, remedy) in table {
            let denial = format!(r#"{{"__type":"AccessDeniedException","message":"{message}"}}"#);
            // The SDK repeats a denial whose date is far off.
            let config = Canned::new([(400, &*denial); 9]).config();
            let store = DynamoDbLeaseStore::from_config("leases", config.build());
            let denied = store.unwrap().leases("c", "s").await.unwrap_err().to_string();
            assert!(denied.contains(remedy), "{denied}");
        }
    }

    #[test]
    fn a_rejected_key_is_told_from_other_rejected_requests() {
        let table = [
            ("ValidationException", "The provided key element does not match the schema", true),
            ("ValidationException", "One or more parameter values were invalid: Type mismatch for key leaseKey", true),
            ("ValidationException", "One or more parameter values were invalid: Missing the key id in the item", true),
            ("ValidationException", "Item size to update has exceeded the maximum allowed size", false),
            ("ResourceNotFoundException", "no key", false),
        ];
        for (code, message, is_about_the_key) in table {
            assert_eq!(
                super::TableDefect::from_error(Some(code), Some(message)) == Some(super::TableDefect::PrimaryKey),
                is_about_the_key,
                "{message}"
            );
        }
        assert!(super::TableDefect::from_error(Some("ValidationException"), None).is_none());
    }

    #[test]
    fn the_name_of_a_table_is_checked_before_any_call() {
        let table = |name: &str| {
            Table::new(name.into(), ClientSource::StandardChain(super::super::client::StandardChain::default()))
        };
        let arn = |rest: &str| format!("arn:aws:dynamodb:us-east-1:{rest}");
        for name in ["abc", "my-leases_v1.2", &"x".repeat(255), &arn("123456789012:table/abc")] {
            table(name).unwrap();
        }
        let arns =
            ["1:table/abc", "123456789012:table/ab", "123456789012:table/abc/index/i", "123456789012:abc"].map(arn);
        let names = ["", "ab", "a/b", "a b", "ärz", "abc\n", &"x".repeat(256)].map(str::to_owned);
        for name in names.iter().chain(&arns) {
            let refused = table(name).unwrap_err().to_string();
            assert!(refused.starts_with("invalid lease table: expected 3 to 255 letters"), "{refused}");
            assert!(refused.ends_with(&format!("given: {name:?}")), "{refused}");
        }
    }
}
