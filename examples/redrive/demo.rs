//! Makes dead letters on an emulator, publishes some of them again, and checks the result.

use kinesis_stream::EmbeddedLeaseStore;
use kinesis_stream_support::programs::{Failure, Scratch, samples::Orders};

use crate::{Filter, redrive};

pub(crate) async fn run() -> Result<(), Failure> {
    let (orders, scratch) = (Orders::consumed().await?, Scratch::new()?);
    let leases = EmbeddedLeaseStore::open(scratch.file("redrive.redb"))?;
    let pass = async |filter: &Filter, publish| redrive(orders.broker(), Orders::DEAD, filter, &leases, publish).await;
    let filter = Filter { reason: Some("timed out".to_owned()), ..Filter::default() };
    let all = Orders::timed_out().count();
    for (publish, expected) in [(false, all), (true, all), (false, 0), (true, 0)] {
        let summary = pass(&filter, publish).await?;
        println!("{}:\n{summary}", if publish { "published again" } else { "dry run" });
        if summary.count() != expected {
            return Err(format!("{expected} dead letters should be selected").into());
        }
    }
    orders.add_unreadable().await;
    let skipping = Filter { skip_unreadable: true, ..filter.clone() };
    if pass(&filter, true).await.is_ok() || pass(&skipping, true).await?.unreadable != 1 {
        return Err("an unreadable dead letter should stop a run, and be there for the next one".into());
    }
    orders.check_published_again().await?;
    println!("exactly the records that timed out are in their stream again");
    Ok(())
}
