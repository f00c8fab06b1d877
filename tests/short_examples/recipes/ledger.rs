use kinesis_stream::{payload, prelude::*};
use tokio::time::{Duration, timeout};

#[derive(serde::Deserialize)]
struct Entry {
    account: String,
    cents: i64,
}

trait Ledger {
    async fn check(&self, entry: &Entry) -> std::io::Result<()>;
    /// Returns a result for each row, or an error if nothing was written.
    async fn insert(&self, rows: &Batch<Entry>) -> std::io::Result<Vec<Result<(), String>>>;
}

async fn book_all(entries: Subscription, ledger: &impl Ledger) -> Result<(), KinesisError> {
    let account = |entry: &Delivery<Entry>| entry.payload().account.clone();
    let check_one = async |entry: Delivery<Entry>| {
        match timeout(Duration::from_secs(5), ledger.check(entry.payload())).await {
            Ok(Ok(())) => return Ok(Some(entry)),
            Ok(Err(error)) => entry.nack_because(error), // Later entries of this account wait for the retry.
            Err(elapsed) => entry.nack_because(elapsed),
        }
        Ok(None)
    };
    let checked = entries.decode_each(payload::json).buffer_by(16, account, check_one);
    let work = checked.try_filter_map(future::ok).batches(500)?.process(4, async |batch| {
        let mut failures = BatchFailures::none();
        for (index, row) in ledger.insert(&batch).await?.into_iter().enumerate() {
            if let Err(error) = row {
                failures.reject(index, error);
            }
        }
        std::io::Result::Ok(failures)
    });
    work.in_order().timeout(Duration::from_secs(30)).await
}
