//! The stored format. `tests/data/postgres-v1.sql` is a dump of what [`write_rows`] wrote: never write it again.

use std::{fs, sync::Mutex, time::Duration};

use kinesis_stream::{
    Checkpoint, DeliveryStreamExt, ExtendedSequenceNumber, Lease, LeaseKey, LeaseStore, PostgresLeaseStore,
    PostgresSink, Renewal, Seen, StoreErrorKind, Take, Write, payload,
};
use tokio::time::timeout;

use super::{PATIENCE, Site, key, taken, url};
use crate::releases::{
    self, crashes,
    fixed_stream::{self, Shards},
    gone_parent, marks, modes, probes, recreated,
    sinks::{MISSING_BY_THE_MARKS, RecordId, missing_from_the_sink},
    split,
};

const VERSION_1: &str = include_str!("../../data/postgres-v1.sql");

const NUMBER: &str = "49590338271490256608559692538361571095921575989136588898";

/// A row for each kind of checkpoint, and one with a value in each column.
fn rows() -> Vec<Lease> {
    let row = |shard, counter, checkpoint| Lease::new(key(shard), Seen::new(1, counter)).with_checkpoint(checkpoint);
    let full = row("after", 3, Some(Checkpoint::After(ExtendedSequenceNumber::new(NUMBER, 7))))
        .with_owner(Some("one".into()))
        .with_parents(vec!["at".into(), "end".into()])
        .with_stream_created(Some(1_700_000_000_123))
        .with_wanted_by(Some("two".into()))
        .with_ttl(Some(Duration::from_millis(12_345)))
        .with_quiet(Some("quiet/1 1 1767225600000 after 49".into()))
        .with_weight(Some(70_000));
    vec![
        full,
        row("at", 3, Some(Checkpoint::At(NUMBER.into()))),
        row("end", 3, Some(Checkpoint::ShardEnd)),
        row("none", 3, None),
        row("since", 3, Some(Checkpoint::Since(1_700_000_000_456))),
    ]
}

async fn write_rows(store: &PostgresLeaseStore) {
    for row in rows() {
        let take = Take::new(row.key.clone(), "one").with_parents(row.parents);
        let held = taken(store, take.with_stream_created(row.stream_created).with_ttl(row.ttl)).await;
        let renewal = Renewal::default().with_checkpoint(row.checkpoint).with_quiet(row.quiet).with_weight(row.weight);
        store.renew_with(&held, &renewal).await.unwrap();
        match row.wanted_by {
            Some(by) => store.ask(&row.key, Seen::new(1, 2), &by).await.unwrap(),
            None => store.release(&held).await.unwrap(),
        };
    }
}

async fn sorted(store: &PostgresLeaseStore) -> Vec<Lease> {
    let mut rows = store.leases("default", "stream").await.unwrap();
    rows.sort_by(|one, other| one.key.cmp(&other.key));
    rows
}

async fn of_version_1() -> Site {
    let site = Site::new().await;
    site.run(&VERSION_1.replace("leases_v1", &site.name)).await;
    site
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_table_of_version_1_opens_whole_and_is_what_this_version_writes() {
    let new = Site::new().await;
    write_rows(&new.store).await;
    assert_eq!(sorted(&new.store).await, rows());

    let old = of_version_1().await;
    assert_eq!(sorted(&old.store).await, rows());
    assert_eq!(old.count(&format!("(TABLE {{table}} INTERSECT TABLE {}) AS same", new.name)).await, 5);
    for row in rows() {
        let held = taken(&old.store, Take::new(row.key.clone(), "three").with_seen(Some(row.seen()))).await;
        assert_eq!(old.store.renew(&held).await.unwrap(), Write::Applied(()));
    }
    let checkpoints = |rows: Vec<Lease>| rows.into_iter().map(|row| row.checkpoint).collect::<Vec<_>>();
    assert_eq!(checkpoints(sorted(&old.store).await), checkpoints(rows()));
}

/// Restores the dump of a table under another name.
async fn restore(site: &Site, release: &str, table: &str, new_name: &str) {
    let dump = fs::read_to_string(releases::path(release, &format!("postgres-{table}.sql"))).unwrap();
    // The index of a primary key has its name, which must be unique too.
    let dump = dump.replace(&format!("{table}_pkey"), &format!("{new_name}_pkey"));
    site.run(&dump.replace(&format!("public.{table}"), new_name)).await;
}

/// The leases of 0.1.3 in the site's table, and the positions of its sink in `{table}_positions`.
async fn of_release() -> Site {
    let site = Site::new().await;
    restore(&site, "61715a1", "leases", "{table}").await;
    restore(&site, "61715a1", "positions", "{table}_positions").await;
    site
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn each_kind_of_checkpoint_of_a_release_opens_with_every_column() {
    let number = Shards::Open(5).sequence_number(0, 1);
    let row = |shard, counter, checkpoint| {
        Lease::new(LeaseKey::new("kinds", "stream", shard), Seen::new(1, counter))
            .with_checkpoint(checkpoint)
            .with_owner(Some("owner".into()))
            .with_parents(vec!["p1".into(), "p2".into()])
            .with_stream_created(Some(1_767_225_600_000))
            .with_ttl(Some(Duration::from_millis(12_345)))
            .with_weight(Some(4_096))
    };
    let after = Checkpoint::After(ExtendedSequenceNumber::new(number.as_str(), 7));
    let expected = [
        row("after", 3, Some(after)).with_wanted_by(Some("peer".into())),
        row("at", 2, Some(Checkpoint::At(number.as_str().into()))),
        row("end", 2, Some(Checkpoint::ShardEnd)),
        row("none", 2, None),
        row("since", 2, Some(Checkpoint::Since(1_700_000_000_123))),
    ];
    let mut rows = of_release().await.store.leases("kinds", "stream").await.unwrap();
    rows.sort_by(|one, other| one.key.cmp(&other.key));
    assert_eq!(rows, expected);
}

/// What a sink with the positions of this site writes.
async fn resumed(site: Site, shards: Shards) -> Vec<RecordId> {
    let sink = PostgresSink::new(&url(), &format!("{}_positions", site.name)).unwrap();
    let (_server, broker) = fixed_stream::start(shards, site.store).await;
    let records = broker.subscribe(sink.resume(fixed_stream::job())).await.unwrap();
    let records = records.tolerant_with(move |error| shards.assert_expected(error));
    let written = Mutex::new(Vec::new());
    let writing = sink.write(records.decode_each(payload::json::<RecordId>), async |_, rows| {
        written.lock().unwrap().extend(rows.iter().map(|row| *row.payload()));
        Ok::<_, tokio_postgres::Error>(())
    });
    timeout(PATIENCE, writing).await.unwrap().unwrap();
    let mut written = written.into_inner().unwrap();
    written.sort_unstable();
    written
}

// R14, Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_sink_resumes_where_the_positions_and_marks_of_a_release_say() {
    assert_eq!(resumed(of_release().await, Shards::Open(5)).await, missing_from_the_sink());
}

// Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_table_of_a_sink_says_where_its_shards_began_and_ended() {
    let site = Site::new().await;
    restore(&site, "0.1.4", "positions", "{table}_positions").await;
    assert_eq!(resumed(site, Shards::Open(3)).await, MISSING_BY_THE_MARKS);
}

// Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_table_of_a_sink_resumes_after_a_split_with_its_leases_and_without() {
    for has_leases in [true, false] {
        let site = Site::new().await;
        restore(&site, split::RELEASE, "positions", "{table}_positions").await;
        if has_leases {
            restore(&site, split::RELEASE, "leases", "{table}").await;
        }
        assert_eq!(resumed(site, Shards::SplitAndDone).await, split::missing(), "leases: {has_leases}");
    }
}

// Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_marks_in_a_lease_table_resume_sinks_of_the_user_after_a_split() {
    for start in split::Start::ALL {
        let site = Site::new().await;
        restore(&site, split::RELEASE, "leases", "{table}").await;
        start.check(site.store, "postgres-leases.sql").await;
    }
}

// A17, H7
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_lease_table_keeps_its_remembered_acks_and_stops() {
    let site = Site::new().await;
    restore(&site, marks::RELEASE, "leases", "{table}").await;
    marks::check(site.store, "postgres-leases.sql").await;
}

// A17, H6
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_lease_table_resumes_after_a_gone_parent_and_a_skipped_record() {
    let site = Site::new().await;
    restore(&site, gone_parent::RELEASE, "leases", "{table}").await;
    gone_parent::check(site.store, "postgres-leases.sql").await;
}

// A17, R5
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_lease_table_keeps_its_first_start_and_its_acks_in_either_unit() {
    for mode in modes::MODES {
        let site = Site::new().await;
        restore(&site, modes::RELEASE, "leases", "{table}").await;
        modes::check(site.store, mode).await;
    }
}

// A18
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_lease_table_keeps_its_count_of_crashes() {
    let site = Site::new().await;
    restore(&site, crashes::RELEASE, "leases", "{table}").await;
    crashes::check(site.store).await;
}

// A18, H7
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_lease_table_keeps_its_origin_and_its_search() {
    let site = Site::new().await;
    restore(&site, probes::RELEASE, "leases", "{table}").await;
    probes::check(site.store).await;
}

// H7, Z1
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_table_of_a_sink_says_which_positions_are_of_a_deleted_stream() {
    let site = Site::new().await;
    restore(&site, recreated::RELEASE, "positions", "{table}_positions").await;
    assert_eq!(resumed(site, Shards::Recreated).await, recreated::MISSING);
}

// X3
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_row_of_a_later_format_stands_apart_and_is_never_written() {
    let site = Site::new().await;
    let held = taken(&site.store, Take::new(key("a"), "one")).await;
    taken(&site.store, Take::new(key("b"), "one")).await;
    site.run("ALTER TABLE {table} ADD news text; UPDATE {table} SET format = 2, checkpoint = 'new' WHERE shard = 'a'")
        .await;
    let leases = site.store.read_leases("default", "stream").await.unwrap();
    assert_eq!((leases.rows.len(), &leases.rows[0].key, &leases.unreadable[0].key), (1, &key("b"), &key("a")));
    let (store, seen) = (&site.store, Seen::new(1, 1));
    let errors = [
        leases.unreadable[0].error.clone(),
        store.renew(&held).await.unwrap_err(),
        store.release(&held).await.unwrap_err(),
        store.take(&Take::new(key("a"), "two")).await.unwrap_err(),
        store.take(&Take::new(key("a"), "two").with_seen(Some(seen))).await.unwrap_err(),
        store.ask(&held.key, seen, "two").await.unwrap_err(),
        store.delete(&held.key, seen).await.unwrap_err(),
    ];
    for error in errors {
        assert_eq!(error.kind(), StoreErrorKind::UnreadableRow);
        assert!(error.to_string().contains("row default/stream/a cannot be read: its format is 2"), "{error}");
    }
    assert_eq!(site.count("{table} WHERE counter = 1").await, 2);
}

// X3
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_malformed_edit_is_refused_by_the_table_or_holds_back_its_row_alone() {
    let site = of_version_1().await;
    for edit in ["checkpoint = 'LATEST'", "epoch = -1", "weight = -1"] {
        let refused = site.admin.batch_execute(&format!("UPDATE {} SET {edit}", site.name)).await.unwrap_err();
        assert_eq!(refused.code().unwrap().code(), "23514", "{edit}");
    }
    let table = [
        ("parents = '{NULL}'", "the column parents is malformed"),
        ("checkpoint = 'since 99999999999999999999'", "the column checkpoint is malformed"),
        ("counter = 9223372036854775807", "counter is 9223372036854775807, the largest number"),
    ];
    for (edit, cause) in table {
        let site = of_version_1().await;
        site.run(&format!("UPDATE {{table}} SET {edit} WHERE shard = 'at'")).await;
        let leases = site.store.read_leases("default", "stream").await.unwrap();
        assert_eq!((leases.rows.len(), leases.unreadable.len()), (4, 1));
        let error = &leases.unreadable[0].error;
        assert!(error.kind() == StoreErrorKind::UnreadableRow && error.to_string().contains(cause), "{error}");
        assert!(error.to_string().contains("; fix the row"), "{error}");
    }
}
