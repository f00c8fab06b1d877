//! The real client for S3, against a server on loopback.

use std::{env, fs, time::Duration};

use axum::http::StatusCode;
use kinesis_stream::{
    Health,
    archive::{Archive, Files, JsonLines},
    payload,
    prelude::*,
};
use kinesis_stream_support::{Emulator, chain, unique};
use tokio::time::timeout;

use crate::s3_server::{BUCKET, S3Server};

const PATIENCE: Duration = Duration::from_mins(1);

async fn archive_at(server: &S3Server) -> Archive {
    let broker = KinesisBroker::new().endpoint(&server.endpoint).region("us-east-1").test_credentials();
    Archive::new(broker.connect().await.unwrap().s3_store(BUCKET).unwrap(), "")
}

/// Thirty numbers, and a stream that ends after them.
async fn numbers(kinesis: &Emulator) -> KinesisStream {
    let name = unique("numbers");
    kinesis.create_stream(&name, 1).await;
    kinesis.put_all(&name, (0..30).map(|n| ("key".to_owned(), n.to_string()))).await;
    KinesisStream::reliable(name).stop_at_tip()
}

async fn broker(kinesis: &Emulator) -> ConnectedKinesisBroker {
    KinesisBroker::new()
        .consumer("default")
        .endpoint(kinesis.endpoint())
        .region("us-east-1")
        .test_credentials()
        .connect()
        .await
        .unwrap()
}

async fn write(archive: &Archive, records: Subscription) -> Result<(), KinesisError> {
    let files = Files::new(JsonLines::plain).no_time_folders();
    let files = files.partition_by("city", |n: &Delivery<usize>| ["", "München", "a/b"][n.payload() % 3].into());
    timeout(PATIENCE, archive.write(records.decode_each(payload::json), files)).await.unwrap()
}

fn assert_holds_all(server: &S3Server) {
    let objects = server.bucket().objects.clone();
    let files = objects.iter().filter(|(key, _)| !key.starts_with("_log/"));
    let files: Vec<(_, Vec<u64>)> =
        files.map(|(key, file)| (key.rsplit_once('/').unwrap().0, payload::json_lines(file).unwrap())).collect();
    let expected = [("data/city=München", 1), ("data/city=__HIVE_DEFAULT_PARTITION__", 0), ("data/city=a%2Fb", 2)];
    assert_eq!(files, expected.map(|(folder, first)| (folder, (first..30).step_by(3).collect())));
}

#[tokio::test]
async fn a_copy_that_fails_with_status_200_is_repeated() {
    let kinesis = Emulator::start();
    let case = async |bodies: &[&'static str]| {
        let server = S3Server::start().await;
        server.bucket().false_copies.extend(bodies);
        let archive = archive_at(&server).await;
        let records = broker(&kinesis).await.subscribe(archive.resume(numbers(&kinesis).await)).await.unwrap();
        write(&archive, records).await.unwrap();
        assert!(server.bucket().false_copies.is_empty());
        assert_holds_all(&server);
    };
    let unknown = "<Error><Code>ServiceUnavailable</Code></Error>";
    future::join_all([&[""][..], &[unknown], &["", unknown, "", ""]].map(case)).await;
}

#[tokio::test]
async fn each_put_has_the_checksum_that_object_lock_demands() {
    let (kinesis, server) = (Emulator::start(), S3Server::start().await);
    server.bucket().demands = Some("x-amz-checksum-sha256");
    let archive = archive_at(&server).await;
    let stream = archive.resume(numbers(&kinesis).await.patience(Duration::from_secs(1)));
    write(&archive, broker(&kinesis).await.subscribe(stream).await.unwrap()).await.unwrap();
    assert_holds_all(&server);
}

#[tokio::test]
async fn an_adjusted_store_keeps_the_settings_of_its_broker() {
    let (kinesis, server) = (Emulator::start(), S3Server::start().await);
    server.bucket().demands = Some("x-amz-server-side-encryption");
    let of_s3 = KinesisBroker::new().endpoint(&server.endpoint).region("eu-west-3").test_credentials();
    let store = of_s3.connect().await.unwrap().s3_store_with(BUCKET, |builder| builder.with_sse_kms_encryption("key"));
    let archive = Archive::new(store.unwrap(), "");
    let stream = archive.resume(numbers(&kinesis).await.patience(Duration::from_secs(1)));
    write(&archive, broker(&kinesis).await.subscribe(stream).await.unwrap()).await.unwrap();
    assert_holds_all(&server);
    assert!(server.bucket().scopes.iter().all(|scope| scope.contains("/eu-west-3/s3/")));
}

#[tokio::test]
async fn files_that_one_put_cannot_take_are_refused_on_s3() {
    let server = S3Server::start().await;
    let archive = archive_at(&server).await;
    let write = |files: Files<u8, _>| archive.write(stream::empty::<Result<_, KinesisError>>(), files);
    let large = || Files::new(JsonLines::plain).max_bytes(6 << 30);
    assert!(write(large()).await.unwrap_err().to_string().contains("5 GiB"));
    write(large().max_total_bytes(1 << 30)).await.unwrap();
}

// X2
#[tokio::test]
async fn a_refusal_that_needs_a_person_becomes_lasting_with_its_cause() {
    let kinesis = Emulator::start();
    let case = async |(status, code, says): (StatusCode, &'static str, &str)| {
        let server = S3Server::start().await;
        server.bucket().refusal = Some((status, code));
        let stream = archive_at(&server).await.resume(numbers(&kinesis).await.patience(Duration::from_secs(1)));
        let mut records = broker(&kinesis).await.subscribe(stream).await.unwrap();
        let stats = records.stats_handle();
        let error = timeout(PATIENCE, records.next()).await.unwrap().unwrap().unwrap_err();
        assert!(matches!(error, KinesisError::Lasting { .. }), "{error:?}");
        assert!(chain(&error).contains(says) && chain(&error).contains(code), "{}", chain(&error));
        assert!(matches!(stats.snapshot().health(), Health::Denied { .. }), "{code}");
    };
    let refusals = [
        (StatusCode::FORBIDDEN, "AccessDenied", "permissions"),
        (StatusCode::FORBIDDEN, "InvalidAccessKeyId", "credentials"),
        (StatusCode::BAD_REQUEST, "KMS.DisabledException", "KMS key"),
        (StatusCode::NOT_FOUND, "NoSuchBucket", "no such bucket"),
    ];
    future::join_all(refusals.map(case)).await;
}

#[tokio::test]
async fn the_store_of_a_broker_has_the_keys_and_the_region_of_its_profile() {
    let kinesis = Emulator::start();
    if crate::is_child() {
        let broker = KinesisBroker::new().consumer("default").endpoint(kinesis.endpoint()).connect().await.unwrap();
        assert!(broker.s3_store("s3://bucket/logs").unwrap_err().to_string().contains("without `s3://`"));
        let archive = Archive::new(broker.s3_store(BUCKET).unwrap(), "");
        let records = broker.subscribe(archive.resume(numbers(&kinesis).await)).await.unwrap();
        return write(&archive, records).await.unwrap();
    }
    let (server, file) = (S3Server::start().await, env::temp_dir().join(unique("profile")));
    let profile = "[profile dev]\nregion = eu-west-3\naws_access_key_id = testdev\naws_secret_access_key = test\n";
    fs::write(&file, profile).unwrap();
    let environment = [
        ("AWS_CONFIG_FILE", file.to_str().unwrap()),
        ("AWS_PROFILE", "dev"),
        ("AWS_ENDPOINT_URL_S3", &server.endpoint),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ];
    crate::in_own_process("s3::the_store_of_a_broker_has_the_keys_and_the_region_of_its_profile", &environment).await;
    fs::remove_file(file).unwrap();
    assert_holds_all(&server);
    let scopes = server.bucket().scopes.clone();
    assert!(scopes.iter().all(|scope| scope.starts_with("testdev/") && scope.contains("/eu-west-3/s3/")), "{scopes:?}");
}

#[tokio::test]
async fn an_archive_goes_on_with_the_keys_that_have_replaced_expired_ones() {
    const FILE: &str = "AWS_SHARED_CREDENTIALS_FILE";
    if !crate::is_child() {
        let file = env::temp_dir().join(unique("keys"));
        let environment = [(FILE, file.to_str().unwrap()), ("AWS_EC2_METADATA_DISABLED", "true")];
        crate::in_own_process("s3::an_archive_goes_on_with_the_keys_that_have_replaced_expired_ones", &environment)
            .await;
        return fs::remove_file(file).unwrap();
    }
    let write_key = |key| {
        let keys = format!("[default]\naws_access_key_id={key}\naws_secret_access_key=test");
        fs::write(env::var(FILE).unwrap(), keys).unwrap();
    };
    write_key("old");
    let kinesis = Emulator::start();
    let server = S3Server::start().await;
    let broker = KinesisBroker::new()
        .consumer("default")
        .endpoint(kinesis.endpoint())
        .region("us-east-1")
        .connect()
        .await
        .unwrap();
    let store = broker.s3_store_with(BUCKET, |builder| builder.with_allow_http(true).with_endpoint(&server.endpoint));
    let archive = Archive::new(store.unwrap(), "");
    let records = broker.subscribe(archive.resume(numbers(&kinesis).await)).await.unwrap();
    write_key("new");
    server.bucket().expired_key = Some("old");
    write(&archive, records).await.unwrap();
    assert_holds_all(&server);
    assert!(server.bucket().scopes.iter().any(|scope| scope.starts_with("old/")));
}
