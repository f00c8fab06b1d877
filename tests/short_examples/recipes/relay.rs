use std::time::Duration;

use kinesis_stream::prelude::*;

trait Catalog: Clone + Send + Sync + 'static {
    async fn price(&self, order: &[u8]) -> std::io::Result<Vec<u8>>;
    fn ping(&self) -> impl Future<Output = std::io::Result<()>> + Send;
}

async fn relay(broker: &ConnectedKinesisBroker, catalog: &impl Catalog) -> Result<(), KinesisError> {
    let checked = catalog.clone();
    let check = move || {
        let catalog = checked.clone();
        async move { catalog.ping().await }
    };
    let orders = KinesisStream::reliable("orders").dead_letter("orders-dead").sink_check(check).remember_acks();
    let orders = broker.subscribe(orders).await?;
    // With the default timeout, an outage of two minutes would end the relay.
    let sink = |stream| broker.publisher().sink(PublishTo::new(stream).delivery_timeout(Duration::from_hours(6)));
    let mut sinks = [sink("invoices")?, sink("audit")?];
    let price_one = async |order: Delivery| match catalog.price(order.payload()).await {
        Ok(invoice) => Ok(Some((invoice, order))),
        Err(error) => {
            order.nack_because(error); // Later orders of this key wait for the retry.
            Ok::<_, KinesisError>(None)
        }
    };
    let mut priced = std::pin::pin!(orders.buffer_by_key(32, price_one).try_filter_map(future::ok));
    while let Some((invoice, order)) = priced.try_next().await? {
        let key = order.partition_key().unwrap_or("none");
        let records = [Outgoing::new(key, invoice), Outgoing::new(key, order.payload().clone())];
        let outputs = records.into_iter().zip(Acker::from(order).split(2));
        for (sink, output) in sinks.iter_mut().zip(outputs) {
            sink.feed(output).await?;
        }
    }
    for sink in sinks {
        sink.close().await?;
    }
    Ok(())
}
