//! Reads lease rows. All reads are strongly consistent, except for scans with `Consistency::Eventual`.

use std::{sync::Arc, time::Duration};

use aws_sdk_dynamodb::Client;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    DynamoDbLeaseStore,
    attribute::{AttributeMap, KEY, text},
    endpoint_mismatch::EndpointCheck,
    row::LeaseItem,
    table::CallLabel,
};
use crate::{
    error::service::StoreError,
    lease::{Consistency, Lease, LeaseKey, Leases},
};

/// The timeout for one page of a scan, including retries. The store puts no timeout on the scan as a whole.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay before a failed page is retried. By then, the SDK has already retried the call with its own backoff.
const PAGE_RETRY_DELAY: Duration = Duration::from_secs(1);

impl DynamoDbLeaseStore {
    /// Reads the rows of `consumer`, and returns one result for each of `streams`, in the same order.
    ///
    /// The table's only key is the hash key, so this scans the whole table, and DynamoDB filters the rows by the
    /// streams' common key prefix. An inner error means that the key format cannot be used for that stream. The outer
    /// error means that the scan failed.
    pub(super) async fn scan(
        &self,
        consumer: &str,
        streams: &[Arc<str>],
        consistency: Consistency,
    ) -> Result<Vec<Result<Leases, StoreError>>, StoreError> {
        let prefixes: Vec<_> = streams.iter().map(|stream| self.keys.prefix(consumer, stream)).collect();
        let mut leases: Vec<_> = prefixes.iter().map(|prefix| prefix.clone().map(|_| Leases::default())).collect();
        let usable = prefixes.iter().flatten().map(|prefix| prefix.as_deref().unwrap_or_default());
        let Some(prefix) = usable.reduce(common_prefix) else { return Ok(leases) };
        let (prefix, mut start_key) = (Some(prefix).filter(|prefix| !prefix.is_empty()), None);
        for page_number in 1_u64.. {
            let (rows, next) = self.scan_page_with_retries(prefix, start_key.clone(), page_number, consistency).await?;
            for row in rows.iter().map(|item| self.lease_item(item)).filter(LeaseItem::is_lease) {
                for (stream, leases) in streams.iter().zip(&mut leases) {
                    if let (Ok(leases), Some(shard)) = (leases, self.keys.parse_shard(consumer, stream, row.key())) {
                        let key = LeaseKey::new(consumer, Arc::clone(stream), shard);
                        leases.push(key.clone(), row.decode(key));
                    }
                }
            }
            if next.is_some() && next == start_key {
                let table = &self.table.name;
                return Err(StoreError::new(format!(
                    "table {table:?}, Scan failed: it has no end, since page {page_number} ends where it began"
                )));
            }
            start_key = next;
            if start_key.is_none() {
                break;
            }
        }
        Ok(leases)
    }

    /// Reads one page of a scan within [`PAGE_TIMEOUT`], and returns its rows and the start key of the next page, if
    /// any.
    ///
    /// Every page but the first is retried after a failure, so that one throttled call does not waste the pages that
    /// were already read. `page_number` starts at 1.
    async fn scan_page_with_retries(
        &self,
        prefix: Option<&str>,
        start_key: Option<AttributeMap>,
        page_number: u64,
        consistency: Consistency,
    ) -> Result<(Vec<AttributeMap>, Option<AttributeMap>), StoreError> {
        let deadline = Instant::now() + PAGE_TIMEOUT;
        loop {
            match timeout_at(deadline, self.scan_page(prefix, start_key.clone(), consistency)).await {
                Ok(Err(_)) if page_number > 1 && Instant::now() + PAGE_RETRY_DELAY < deadline => {
                    sleep(PAGE_RETRY_DELAY).await;
                }
                Ok(page) => return page,
                Err(_) => {
                    let table = &self.table.name;
                    return Err(StoreError::new(format!(
                        "table {table:?}, Scan failed: page {page_number} has no answer within {PAGE_TIMEOUT:?}"
                    )));
                }
            }
        }
    }

    /// Makes one `Scan` call, which reads at most a megabyte before filtering by `prefix`. Returns the rows and the
    /// start key of the next page, which is `None` after the last page.
    async fn scan_page(
        &self,
        prefix: Option<&str>,
        start_key: Option<AttributeMap>,
        consistency: Consistency,
    ) -> Result<(Vec<AttributeMap>, Option<AttributeMap>), StoreError> {
        let check = EndpointCheck::new(self.table.source.endpoint().is_some());
        let send = |client: Client| {
            let mut call = client
                .scan()
                .table_name(&*self.table.name)
                .consistent_read(consistency == Consistency::Strong)
                .set_exclusive_start_key(start_key.clone());
            if let Some(prefix) = prefix {
                call = call
                    .filter_expression("begins_with(#key, :prefix)")
                    .expression_attribute_names("#key", KEY)
                    .expression_attribute_values(":prefix", text(prefix));
            }
            call.customize().interceptor(check.clone()).send()
        };
        let page = self.table.call(CallLabel { operation: "Scan", row: None }, send).await;
        let page = page.map_err(|error| check.explain(error))?;
        Ok((page.items.unwrap_or_default(), page.last_evaluated_key.filter(|key| !key.is_empty())))
    }

    pub(super) async fn get_lease(&self, key: &LeaseKey) -> Result<Option<Lease>, StoreError> {
        let hash_key = self.keys.encode(key)?;
        let send = |client: Client| {
            client.get_item().table_name(&*self.table.name).key(KEY, text(&hash_key)).consistent_read(true).send()
        };
        let found = self.table.call(CallLabel { operation: "GetItem", row: Some(&hash_key) }, send).await?;
        found.item.map(|item| self.lease_item(&item).decode(key.clone())).transpose()
    }
}

fn common_prefix<'a>(one: &'a str, other: &'a str) -> &'a str {
    let same = one.chars().zip(other.chars()).take_while(|(one, other)| one == other);
    &one[..same.map(|(letter, _)| letter.len_utf8()).sum()]
}
