//! The compiler checks that each recipe with a stand-in client can be spawned while it borrows that client.

#![expect(dead_code, reason = "these copies are only compiled")]
#![expect(clippy::future_not_send, reason = "a recipe is `Send` if the client that it gets is")]

#[derive(Clone)]
struct Client(String);

impl Client {
    async fn answer<T>(&self) -> T {
        std::future::pending().await
    }
}

mod by_drop {
    include!("recipes/by_drop.rs");

    impl Pager for super::Client {
        async fn alert(&self, _: &[u8]) -> std::io::Result<()> {
            self.answer().await
        }
    }

    fn spawn(records: Subscription, client: super::Client) {
        tokio::spawn(async move { alert_all(records, &client).await });
    }
}

mod chunks {
    include!("recipes/chunks.rs");

    impl Table for super::Client {
        async fn insert(&self, _: &[Delivery]) -> std::io::Result<()> {
            self.answer().await
        }
    }

    fn spawn(records: Subscription, client: super::Client) {
        tokio::spawn(async move { archive(records, &client).await });
    }
}

mod blocking {
    include!("recipes/blocking.rs");

    impl Table for super::Client {
        fn insert(&self, _: &Batch) -> io::Result<()> {
            Ok(())
        }
    }

    fn spawn(records: Subscription, client: super::Client) {
        tokio::spawn(store(records, Arc::new(client)));
    }
}

mod two_streams {
    include!("recipes/two_streams.rs");

    impl Service<Order> for super::Client {
        async fn call(&self, _: &Order) -> anyhow::Result<()> {
            self.answer().await
        }
    }

    fn spawn(broker: ConnectedKinesisBroker, client: super::Client) {
        tokio::spawn(async move { consume::<Order>(&broker, &CancellationToken::new(), "orders", &client).await });
    }
}

mod lookup {
    include!("recipes/lookup.rs");

    impl Atlas for super::Client {
        async fn locate(&self, _: &[u8]) -> std::io::Result<String> {
            self.answer().await
        }
    }

    fn spawn(records: Subscription, client: super::Client) {
        tokio::spawn(async move { located(records, &client).count().await });
    }
}

mod ledger {
    include!("recipes/ledger.rs");

    impl Ledger for super::Client {
        async fn check(&self, _: &Entry) -> std::io::Result<()> {
            self.answer().await
        }
        async fn insert(&self, _: &Batch<Entry>) -> std::io::Result<Vec<Result<(), String>>> {
            self.answer().await
        }
    }

    fn spawn(records: Subscription, client: super::Client) {
        tokio::spawn(async move { book_all(records, &client).await });
    }
}

mod batches {
    include!("recipes/batches.rs");

    impl Table for super::Client {
        async fn insert(&self, _: &Batch) -> std::io::Result<()> {
            self.answer().await
        }
    }

    fn spawn(records: Subscription, client: super::Client) {
        tokio::spawn(async move { insert_all(records, &client).await });
    }
}

mod bulk {
    include!("recipes/bulk.rs");

    impl Index for super::Client {
        async fn send(&self, _: &Batch) -> io::Result<Response> {
            self.answer().await
        }
    }

    fn spawn(records: Subscription, client: super::Client) {
        tokio::spawn(async move { index_all(records, &client).await });
    }
}

mod with_backon {
    include!("recipes/with_backon.rs");

    impl Service for super::Client {
        async fn send(&self, _: &[u8]) -> io::Result<()> {
            self.answer().await
        }
    }

    fn spawn(records: Subscription, client: super::Client) {
        tokio::spawn(async move { records.for_each_concurrent(8, |quake| write(quake.unwrap(), &client)).await });
    }
}

mod compress {
    include!("recipes/compress.rs");

    impl Bucket for super::Client {
        async fn upload(&self, _: Vec<u8>) -> anyhow::Result<()> {
            self.answer().await
        }
    }

    fn spawn(records: Subscription, client: super::Client) {
        tokio::spawn(async move { upload_all(records, <[Bytes]>::concat, &client).await });
    }
}

mod split {
    include!("recipes/split.rs");

    impl Table for super::Client {
        async fn insert(&self, _: &Batch<String>) -> std::io::Result<()> {
            self.answer().await
        }
    }

    fn spawn(records: Subscription, client: super::Client) {
        tokio::spawn(async move { load(records, &client).await });
    }
}

mod files {
    include!("recipes/files.rs");

    impl Bucket for super::Client {
        async fn upload(&self, _: String, _: Vec<u8>) -> std::io::Result<()> {
            self.answer().await
        }
    }

    fn spawn(records: Subscription, client: super::Client) {
        tokio::spawn(async move { archive(records, &client).await });
    }
}

mod windows {
    include!("recipes/windows.rs");

    impl Counts for super::Client {
        async fn add(&self, _: u64, _: usize) {
            self.answer::<()>().await;
        }
    }

    fn spawn(records: Subscription, stats: StatsHandle, client: super::Client) {
        tokio::spawn(async move { count_by_minute(records, stats, &client).await });
    }
}

mod relay {
    include!("recipes/relay.rs");

    impl Catalog for super::Client {
        async fn price(&self, _: &[u8]) -> std::io::Result<Vec<u8>> {
            self.answer().await
        }
        async fn ping(&self) -> std::io::Result<()> {
            self.answer().await
        }
    }

    fn spawn(broker: ConnectedKinesisBroker, client: super::Client) {
        tokio::spawn(async move { relay(&broker, &client).await });
    }
}

mod any_database {
    include!("recipes/any_database.rs");

    impl<D: SinkDatabase> Table<D> for super::Client {
        async fn insert(&self, _: &mut D::Transaction, _: &[Delivery]) -> Result<(), D::Error> {
            self.answer().await
        }
    }

    fn spawn<D: SinkDatabase>(broker: ConnectedKinesisBroker, database: D, client: super::Client) {
        tokio::spawn(async move { write_orders(&broker, database, &client).await });
    }
}

mod restart {
    include!("recipes/restart.rs");

    impl Table for super::Client {
        async fn insert(&self, _: &Batch<String>) -> io::Result<()> {
            self.answer().await
        }
        fn is_outage(&self, _: &io::Error) -> bool {
            true
        }
    }

    fn spawn(records: Subscription, client: super::Client) {
        tokio::spawn(async move { store(records.map(async |_| client.answer().await).buffered(8), &client).await });
    }
}

mod tenants {
    include!("recipes/tenants.rs");

    impl Webhooks for super::Client {
        async fn post(&self, _: &str, _: &[u8]) -> anyhow::Result<()> {
            self.answer().await
        }
    }

    fn spawn(records: Subscription, client: super::Client) {
        tokio::spawn(async move { post_all(records, &client).await });
    }
}
