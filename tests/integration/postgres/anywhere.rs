//! What holds on a server, and through PgBouncer in transaction mode.

use std::sync::Arc;

use futures::future::try_join_all;
use kinesis_stream::{
    Checkpoint, ExtendedSequenceNumber, LeaseKey, LeaseStore, StoreErrorKind, Take, Write, contract, prelude::*,
};
use kinesis_stream_support::Emulator;
use tokio::{select, time::timeout};

use super::{PATIENCE, Site, key, servers::Exclusive, store, taken};

mod blame;
mod sink;
mod starts;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn the_store_keeps_the_contract() {
    contract::run(Arc::new(Site::new().await.store)).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_name_of_a_table_is_quoted() {
    let site = Site::new().await;
    site.run(r#"CREATE SCHEMA "{table} Jobs""#).await;
    let store = store(&format!(r#"{} Jobs.my "Order"; --"#, site.name)).create_if_missing();
    let held = taken(&store, Take::new(key("a"), "one")).await;
    assert_eq!(store.renew(&held).await.unwrap(), Write::Applied(()));
    assert_eq!(site.count(r#""{table} Jobs"."my ""Order""; --" WHERE counter = 2"#).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn instances_create_a_table_at_once_and_not_again_after_it_was_dropped() {
    for _ in 0..10 {
        let site = Site::new().await;
        let stores: Vec<_> = (0..8).map(|_| store(&site.name).create_if_missing()).collect();
        try_join_all(stores.iter().map(|store| store.leases("default", "stream"))).await.unwrap();
        site.run("DROP TABLE {table}").await;
        let error = stores[0].leases("default", "stream").await.unwrap_err();
        assert!(error.kind() == StoreErrorKind::Unusable && error.to_string().contains("no such table"), "{error:?}");
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn several_streams_are_read_in_one_call() {
    let Site { store, .. } = Site::new().await;
    for (consumer, stream, shard) in
        [("c", "a", "1"), ("c", "b", "2"), ("c", "b", "3"), ("c", "x", "4"), ("d", "a", "5")]
    {
        taken(&store, Take::new(LeaseKey::new(consumer, stream, shard), "one")).await;
    }
    let streams = ["b", "none", "a", "b"].map(Arc::from);
    let read = store.read_streams("c", &streams).unwrap().await.unwrap();
    let shards = read.into_iter().map(|leases| {
        let mut shards: Vec<_> = leases.unwrap().rows.iter().map(|row| row.key.shard.to_string()).collect();
        shards.sort();
        shards.concat()
    });
    assert_eq!(shards.collect::<Vec<_>>(), ["23", "", "1", "23"]);
    let consumers = store.consumers().await.unwrap().into_iter().map(|(consumer, stream)| consumer + &stream);
    assert_eq!(consumers.collect::<Vec<_>>(), ["ca", "cb", "cx", "da"]);
}

/// Holds the first update back, before it has locked a row, until the open transaction ends.
const HOLD_FIRST_UPDATE: &str = "
    CREATE SEQUENCE {table}_updates;
    CREATE FUNCTION {table}_hold() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF nextval('{table}_updates') = 1 THEN PERFORM pg_advisory_xact_lock(7); END IF;
        RETURN NULL;
    END $$;
    CREATE TRIGGER hold BEFORE UPDATE ON {table} EXECUTE FUNCTION {table}_hold();
    COMMIT; BEGIN; SELECT pg_advisory_xact_lock(7)";

// A3
#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn an_abandoned_checkpoint_is_not_applied_after_a_later_one() {
    let exclusive = Exclusive::start().await;
    let site = Site::at(&exclusive.url()).await;
    let held = taken(&site.store, Take::new(key("a"), "one")).await;
    site.run(HOLD_FIRST_UPDATE).await;
    let (earlier, later) = (Checkpoint::At("1".into()), Checkpoint::At("2".into()));
    // Neither polled again nor dropped: as if its cancellation were lost.
    let mut abandoned = site.store.checkpoint(&held, &earlier);
    select! {
        written = &mut abandoned => panic!("it is held back, not {written:?}"),
        () = site.blocked(1) => {}
    }
    assert_eq!(site.store.checkpoint(&held, &later).await.unwrap(), Write::Applied(()));
    // The lock waits for the end of the abandoned statement.
    site.run("COMMIT; BEGIN; LOCK TABLE {table}; COMMIT").await;
    let row = site.store.leases("default", "stream").await.unwrap().remove(0);
    assert_eq!((row.checkpoint, row.counter), (Some(later), 2));
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn an_ask_in_the_middle_of_a_checkpoint_costs_neither() {
    let exclusive = Exclusive::start().await;
    let site = Site::at(&exclusive.url()).await;
    let held = taken(&site.store, Take::new(key("a"), "one")).await;
    let seen = site.store.leases("default", "stream").await.unwrap()[0].seen();
    site.run(HOLD_FIRST_UPDATE).await;
    let checkpoint = Checkpoint::At("1".into());
    let ask = async {
        site.blocked(1).await;
        let asked = site.store.ask(&held.key, seen, "two").await;
        site.run("COMMIT").await;
        asked
    };
    let written = future::try_join(site.store.checkpoint(&held, &checkpoint), ask).await.unwrap();
    assert_eq!(written, (Write::Applied(()), Write::Applied(())));
    assert_eq!(site.count("{table} WHERE checkpoint = 'at 1' AND wanted_by = 'two' AND counter = 3").await, 1);
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn a_locked_row_fails_its_own_writes_alone_and_leaves_nothing_waiting() {
    let exclusive = Exclusive::start().await;
    let site = Site::at(&exclusive.url()).await;
    let (locked, other) = (Take::new(key("a"), "one"), Take::new(key("b"), "one"));
    let (held, other) = (taken(&site.store, locked.clone()).await, taken(&site.store, other).await);
    site.run("BEGIN; UPDATE {table} SET quiet = NULL WHERE shard = 'a'").await;
    let (renewed, inserted) = future::join(site.store.renew(&held), site.store.take(&locked)).await;
    for error in [renewed.unwrap_err(), inserted.unwrap_err()] {
        assert!(
            error.kind() == StoreErrorKind::Temporary && error.to_string().contains("a row is locked"),
            "{error:?}"
        );
    }
    site.blocked(0).await;
    assert_eq!(site.store.renew(&other).await.unwrap(), Write::Applied(()));
    site.run("COMMIT").await;
    assert_eq!(site.store.renew(&held).await.unwrap(), Write::Applied(()));
}

/// Commits the next record, and returns its payload.
async fn next(records: &mut Subscription) -> String {
    let delivery = timeout(PATIENCE, records.next()).await.expect("a record comes").unwrap().unwrap();
    let payload = String::from_utf8(delivery.payload().to_vec()).unwrap();
    timeout(PATIENCE, delivery.commit()).await.expect("the commit ends").unwrap();
    payload
}

// A1, E3
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs"]
async fn a_consumer_survives_a_crash_of_the_server() {
    let exclusive = Exclusive::start().await;
    let (Site { store, .. }, kinesis) = (Site::at(&exclusive.url()).await, Emulator::start());
    kinesis.create_stream("stream", 1).await;
    let broker =
        KinesisBroker::new().consumer("default").endpoint(kinesis.endpoint()).region("us-east-1").test_credentials();
    let broker = broker.lease_store(store.clone()).connect().await.unwrap();
    let stream = KinesisStream::reliable("stream");
    // Longer than the outage, also on a busy machine: then no record comes twice.
    let stream = stream.lease_ttl(2 * PATIENCE);
    let mut records = broker.subscribe(stream).await.unwrap();
    kinesis.put("stream", "key", "before").await;
    assert_eq!(next(&mut records).await, "before");

    exclusive.server.control("stop --mode=immediate");
    kinesis.put("stream", "key", "during").await;
    let failed = store.leases("default", "stream").await;
    exclusive.server.control("start");
    assert_eq!(failed.unwrap_err().kind(), StoreErrorKind::Temporary);

    let (_, last) = kinesis.put("stream", "key", "after").await;
    assert_eq!([next(&mut records).await, next(&mut records).await], ["during", "after"]);
    assert!(broker.shutdown().await.unwrap().iter().all(kinesis_stream::CloseReport::is_clean));
    let row = store.leases("default", "stream").await.unwrap().remove(0);
    assert_eq!((row.owner, row.checkpoint), (None, Some(Checkpoint::After(ExtendedSequenceNumber::new(&*last, 0)))));
}

// A17
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn remembered_acks_survive_a_restart() {
    crate::remembered_acks::survive_a_restart(&Site::new().await.store, async |_| ()).await;
}
