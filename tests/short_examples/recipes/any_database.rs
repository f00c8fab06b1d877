use kinesis_stream::{DatabaseSink, SinkDatabase, prelude::*};

trait Table<D: SinkDatabase>: Sync {
    async fn insert(&self, transaction: &mut D::Transaction, rows: &[Delivery]) -> Result<(), D::Error>;
}

async fn write_orders<D: SinkDatabase>(
    broker: &ConnectedKinesisBroker,
    database: D,
    table: &impl Table<D>,
) -> Result<(), KinesisError> {
    let sink = DatabaseSink::new(database);
    let orders = KinesisStream::reliable("orders").dead_letter("orders-dead").stop_after_rejections(100);
    let orders = broker.subscribe(sink.resume(orders)).await?;
    sink.write(orders, async |transaction, rows| table.insert(transaction, rows).await).await
}
