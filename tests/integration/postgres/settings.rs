//! Roles, settings and tables that are not as the store expects them.

use std::sync::Arc;

use kinesis_stream::{
    LeaseStore, PostgresLeaseStore, StoreError,
    StoreErrorKind::{self, Credentials, Temporary, Unusable},
    Take, Write, contract,
};
use tokio::select;

use super::{Site, key, servers::Exclusive, shown, store, taken, url};

async fn failure(store: PostgresLeaseStore) -> StoreError {
    store.take(&Take::new(key("a"), "one")).await.unwrap_err()
}

#[track_caller]
fn check(error: &StoreError, kind: StoreErrorKind, remedy: &str) {
    assert!(error.kind() == kind && error.to_string().contains(remedy), "{error:?}");
    assert!(!shown(error).contains("secret"), "{error:?}");
}

// X3
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_role_needs_its_password_and_four_privileges() {
    let site = Site::new().await;
    site.run("DROP ROLE IF EXISTS guarded; CREATE ROLE guarded LOGIN PASSWORD 'a secret'").await;
    let guarded = |password: &str| {
        let url = url().replace("postgres@", &format!("guarded:{password}@"));
        PostgresLeaseStore::new(&url, &site.name).unwrap().create_if_missing()
    };
    check(&failure(guarded("another%20secret")).await, Credentials, "check user, password");
    site.store.leases("default", "stream").await.unwrap();
    let store = guarded("a%20secret");
    check(&failure(store.clone()).await, Unusable, "the role needs SELECT, INSERT, UPDATE and DELETE");

    site.run("GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO guarded").await;
    let held = taken(&store, Take::new(key("a"), "one")).await;
    assert_eq!(store.release(&held).await.unwrap(), Write::Applied(()));
    let seen = store.leases("default", "stream").await.unwrap()[0].seen();
    assert_eq!(store.delete(&held.key, seen).await.unwrap(), Write::Applied(()));
    site.run("DROP TABLE {table}").await;
}

// X3
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn errors_say_what_to_do() {
    let site = Site::new().await;
    let with = |suffix: &str| PostgresLeaseStore::new(&(url() + suffix), &site.name).unwrap().create_if_missing();
    check(&failure(store(&site.name)).await, Unusable, "call create_if_missing()");
    check(&failure(store("nowhere.leases").create_if_missing()).await, Unusable, "no such schema");
    check(&failure(with("_missing")).await, Unusable, "no such database");
    check(&failure(with("?sslmode=require").tls(tokio_postgres::NoTls)).await, Unusable, "feature postgres-tls");
    check(&failure(with("?options=-cdefault_transaction_read_only%3Don")).await, Temporary, "connect to the primary");
    check(&site.store.take(&Take::new(key("a"), "o\0")).await.unwrap_err(), Unusable, "a character");
    site.run("ALTER TABLE {table} DROP CONSTRAINT {table}_pkey").await;
    check(&failure(site.store.clone()).await, Unusable, "other columns or another key");
    site.run("DROP TABLE {table}; CREATE TABLE {table} (id integer)").await;
    check(&failure(site.store.clone()).await, Unusable, "other columns or another key");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL"]
async fn the_contract_holds_if_transactions_are_serializable_by_default() {
    let url = url() + "?options=-cdefault_transaction_isolation%3Dserializable";
    let store = PostgresLeaseStore::new(&url, &Site::new().await.name).unwrap();
    contract::run(Arc::new(store.create_if_missing().max_connections(16).unwrap())).await;
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn abandoned_writes_do_not_pile_up_behind_a_locked_table() {
    let exclusive = Exclusive::start().await;
    let site = Site::at(&exclusive.url()).await;
    let store = site.store.clone().max_connections(1).unwrap();
    let held = taken(&store, Take::new(key("a"), "one")).await;
    site.run("BEGIN; LOCK TABLE {table}").await;
    for _ in 0..3 {
        select! {
            written = store.renew(&held) => panic!("the table is locked, so it is not {written:?}"),
            () = site.blocked(1) => {}
        }
        site.blocked(0).await;
    }
    site.run("COMMIT").await;
    assert_eq!(store.renew(&held).await.unwrap(), Write::Applied(()));
    assert_eq!(site.count("{table} WHERE counter = 2").await, 1);
}
