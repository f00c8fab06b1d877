//! The reads. All are strongly consistent, unless a scan is told otherwise.

use std::{sync::Arc, time::Duration};

use aws_sdk_dynamodb::Client;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    DynamoDbLeaseStore,
    attribute::{Item, KEY, text},
    mismatch::note_endpoint,
    row::Row,
    table::CallLabel,
};
use crate::{
    aws::destination::OnDestination,
    error::service::StoreError,
    lease::{Consistency, Lease, LeaseKey, Leases},
};

/// How long one page of a scan may take, repeats included. A scan as a whole takes as long as its pages do.
const PAGE_LIMIT: Duration = Duration::from_secs(10);

/// The pause before a page is repeated. The SDK has already repeated the call with its own pauses.
const PAGE_PAUSE: Duration = Duration::from_secs(1);

impl DynamoDbLeaseStore {
    /// The rows of one consumer, for each of these streams. The row's key is the only key of the table, so this scans
    /// the whole table; DynamoDB filters out the rows of others.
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
        let (prefix, mut from) = (Some(prefix).filter(|prefix| !prefix.is_empty()), None);
        for number in 1_u64.. {
            let (rows, next) = self.page_in_time(prefix, from.clone(), number, consistency).await?;
            for row in rows.iter().map(|item| self.row(item)).filter(Row::is_lease) {
                for (stream, leases) in streams.iter().zip(&mut leases) {
                    if let (Ok(leases), Some(shard)) = (leases, self.keys.shard(consumer, stream, row.key())) {
                        let key = LeaseKey::new(consumer, Arc::clone(stream), shard);
                        leases.push(key.clone(), row.lease(key));
                    }
                }
            }
            if next.is_some() && next == from {
                let table = &self.table.name;
                return Err(StoreError::new(format!(
                    "table {table:?}, Scan failed: it has no end, since page {number} ends where it began"
                )));
            }
            from = next;
            if from.is_none() {
                break;
            }
        }
        Ok(leases)
    }

    /// One page, within its limit. A page that fails is repeated, so that one throttled call does not cost the pages
    /// that came before.
    async fn page_in_time(
        &self,
        prefix: Option<&str>,
        from: Option<Item>,
        number: u64,
        consistency: Consistency,
    ) -> Result<(Vec<Item>, Option<Item>), StoreError> {
        let until = Instant::now() + PAGE_LIMIT;
        loop {
            match timeout_at(until, self.page(prefix, from.clone(), consistency)).await {
                Ok(Err(_)) if number > 1 && Instant::now() + PAGE_PAUSE < until => sleep(PAGE_PAUSE).await,
                Ok(page) => return page,
                Err(_) => {
                    let table = &self.table.name;
                    return Err(StoreError::new(format!(
                        "table {table:?}, Scan failed: page {number} has no answer within {PAGE_LIMIT:?}"
                    )));
                }
            }
        }
    }

    /// One page of at most a megabyte before filtering, and the key at which the next page begins.
    async fn page(
        &self,
        prefix: Option<&str>,
        from: Option<Item>,
        consistency: Consistency,
    ) -> Result<(Vec<Item>, Option<Item>), StoreError> {
        let send = |client: Client| {
            let mut call = client
                .scan()
                .table_name(&*self.table.name)
                .consistent_read(consistency == Consistency::Strong)
                .set_exclusive_start_key(from.clone());
            if let Some(prefix) = prefix {
                call = call
                    .filter_expression("begins_with(#key, :prefix)")
                    .expression_attribute_names("#key", KEY)
                    .expression_attribute_values(":prefix", text(prefix));
            }
            let table = Arc::clone(&self.table.name);
            let is_named = self.table.source.endpoint().is_some();
            call.customize().interceptor(OnDestination(move |url: String| note_endpoint(&table, &url, is_named))).send()
        };
        let page = self.table.call(CallLabel { operation: "Scan", row: None }, send).await?;
        Ok((page.items.unwrap_or_default(), page.last_evaluated_key.filter(|key| !key.is_empty())))
    }

    /// One row.
    pub(super) async fn find(&self, key: &LeaseKey) -> Result<Option<Lease>, StoreError> {
        let row = self.keys.text(key)?;
        let send = |client: Client| {
            client.get_item().table_name(&*self.table.name).key(KEY, text(&row)).consistent_read(true).send()
        };
        let found = self.table.call(CallLabel { operation: "GetItem", row: Some(&row) }, send).await?;
        found.item.map(|item| self.row(&item).lease(key.clone())).transpose()
    }
}

fn common_prefix<'a>(one: &'a str, other: &'a str) -> &'a str {
    let same = one.chars().zip(other.chars()).take_while(|(one, other)| one == other);
    &one[..same.map(|(letter, _)| letter.len_utf8()).sum()]
}
