//! Recipes of the manual, run on their printed text. Each file in `recipes/` is one code block of a page.

#![expect(clippy::future_not_send, reason = "a recipe is `Send` if the client that it gets is")]

use std::fs;

/// The text of each file in this folder of the repository.
fn texts(folder: &str) -> Vec<String> {
    let files = fs::read_dir(format!("{}/../{folder}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap_or_default()).collect()
}

#[test]
fn the_manual_prints_the_recipes_that_these_tests_run() {
    let manual = texts("docs").concat();
    let (_head, webhook) = include_str!("../../examples/webhook.rs").split_once("\n\n").unwrap();
    let (webhook, _main) = webhook.split_once("\n#[tokio::main]").unwrap();
    for recipe in texts("tests/short_examples/recipes").iter().map(String::as_str).chain([webhook]) {
        assert!(manual.contains(&format!("\n{recipe}```")), "the manual lacks\n{recipe}");
    }
}

#[test]
fn no_recipe_takes_an_async_closure_which_could_not_borrow_under_spawn() {
    for page in texts("docs") {
        assert_eq!(page.split("```").skip(1).step_by(2).find(|code| code.contains("AsyncFn")), None);
    }
}

mod bulk {
    use std::cell::RefCell;

    use kinesis_stream::testing;

    include!("recipes/bulk.rs");

    impl<F: AsyncFn(&Batch) -> io::Result<Response>> Index for F {
        async fn send(&self, input: &Batch) -> io::Result<Response> {
            self(input).await
        }
    }

    // B13
    #[tokio::test(start_paused = true)]
    async fn only_a_malformed_item_becomes_a_dead_letter() {
        let stream = KinesisStream::reliable("quakes").max_attempts(1).dead_letter_with(async |_| io::Result::Ok(()));
        // The recipe reports its own outages.
        let stream = stream.sink_check(async || anyhow::Ok(()));
        let (quakes, _) = testing::subscription(["a", "b", "c"]).stream(stream).await;
        let stats = quakes.stats_handle();
        let answers = [(429, vec![]), (200, vec![400, 201, 429]), (503, vec![]), (200, vec![201])];
        let retry_after = Duration::from_secs(9);
        let began = tokio::time::Instant::now();
        let sizes = RefCell::new(Vec::new());
        let send = async |batch: &Batch| {
            sizes.borrow_mut().push(batch.len());
            let (code, item_statuses) = answers[sizes.borrow().len() - 1].clone();
            assert!(code == 429 || began.elapsed() >= retry_after);
            Ok(Response { status: code, retry_after, item_statuses })
        };
        index_all(quakes, &send).await.unwrap();
        assert_eq!(*sizes.borrow(), [3, 3, 1, 1]);
        let shard = &stats.snapshot().shards[0];
        assert_eq!((shard.acked, shard.dead_letters, shard.overloaded), (2, 1, 4));
    }
}

mod with_backon {
    use futures::future::join;
    use kinesis_stream::testing;
    use tokio::time::{Instant, timeout};

    include!("recipes/with_backon.rs");

    impl<F: AsyncFn(&[u8]) -> io::Result<()>> Service for F {
        async fn send(&self, input: &[u8]) -> io::Result<()> {
            self(input).await
        }
    }

    // B13
    #[tokio::test(start_paused = true)]
    async fn refusals_use_no_attempt_and_do_not_prevent_a_close() {
        let stream = KinesisStream::reliable("quakes").max_attempts(1);
        let (quakes, _) = testing::subscription(["late", "never"]).stream(stream).await;
        let stats = quakes.stats_handle();
        let closer = quakes.closer();
        let start = Instant::now();
        let send = async |quake: &[u8]| {
            let is_accepted = quake == b"late" && start.elapsed() > Duration::from_secs(1);
            if is_accepted { Ok(()) } else { Err(io::ErrorKind::QuotaExceeded.into()) }
        };
        let work = quakes.for_each_concurrent(8, |quake| write(quake.unwrap(), &send));
        let close = async {
            sleep(Duration::from_secs(3)).await;
            closer.close().await
        };
        timeout(Duration::from_secs(28), join(work, close)).await.unwrap();
        let shard = &stats.snapshot().shards[0];
        assert_eq!((shard.acked, shard.spent), (1, 0));
    }
}

mod by_drop {
    use std::{cell::Cell, io};

    use kinesis_stream::testing::{self, Verdict};
    use tokio::time::{Duration, timeout};

    include!("recipes/by_drop.rs");

    fn quakes() -> KinesisStream {
        KinesisStream::reliable("quakes")
    }

    impl<F: AsyncFn(&[u8]) -> io::Result<()>> Pager for F {
        async fn alert(&self, input: &[u8]) -> io::Result<()> {
            self(input).await
        }
    }

    // A2
    #[tokio::test(start_paused = true)]
    async fn filtered_and_handled_records_are_acknowledged_and_a_failed_one_is_retried() {
        let (quakes, verdicts) = testing::subscription(["strong 1", "weak", "strong 2"]).stream(quakes()).await;
        let calls = Cell::new(0);
        let alert = async |_: &[u8]| {
            calls.set(calls.get() + 1);
            if calls.get() == 1 { Err(io::Error::other("busy")) } else { Ok(()) }
        };
        alert_all(quakes, &alert).await.unwrap();
        assert_eq!(calls.get(), 3);
        assert_eq!(verdicts.all(), [Verdict::Acked, Verdict::Acked, Verdict::Acked]);
        assert_eq!(verdicts.attempts(0)[0], Verdict::Nacked { reason: Some("busy".into()), after: None });
    }

    // A2, B3
    #[tokio::test(start_paused = true)]
    async fn filtered_records_do_not_hide_an_outage() {
        let began = tokio::time::Instant::now();
        let answer =
            move || if began.elapsed() < Duration::from_mins(1) { Err(io::Error::other("down")) } else { Ok(()) };
        let stream = quakes().dead_letter("quakes-dead").sink_check(move || future::ready(answer()));
        // Small reads spread the records over the outage.
        let records = ["strong", "weak"].repeat(996);
        let (quakes, verdicts) = testing::subscription(records).stream(stream.read_limit(4)).await;
        let alert = async |_: &[u8]| {
            tokio::time::sleep(Duration::from_secs(1)).await;
            answer()
        };
        alert_all(quakes, &alert).await.unwrap();
        assert_eq!(verdicts.dead_letters().len(), 0);
        assert_eq!(verdicts.all(), vec![Verdict::Acked; 1_992]);
    }

    // A2
    #[tokio::test(start_paused = true)]
    async fn cancelling_the_whole_recipe_acknowledges_no_unfinished_record() {
        let (quakes, verdicts) = testing::subscription(["strong"]).stream(quakes()).await;
        timeout(Duration::from_secs(5), alert_all(quakes, &async |_: &[u8]| future::pending().await))
            .await
            .unwrap_err();
        assert_eq!(verdicts.all(), [Verdict::Dropped]);
    }

    // A2, L9
    #[tokio::test(start_paused = true)]
    async fn cancelling_the_recipe_during_a_close_acknowledges_no_unfinished_record() {
        let (quakes, verdicts) = testing::subscription(["strong"]).stream(quakes()).await;
        let quakes = quakes.close_on(tokio::time::sleep(Duration::from_secs(1)));
        timeout(Duration::from_secs(5), alert_all(quakes, &async |_: &[u8]| future::pending().await))
            .await
            .unwrap_err();
        assert_eq!(verdicts.all(), [Verdict::Dropped]);
    }
}

mod chunks {
    use std::{cell::Cell, io};

    use kinesis_stream::{
        DynamoDbLeaseStore,
        testing::{self, Verdict},
    };
    use kinesis_stream_testing::{AwsError, DynamoDb, Emulator, Faults, Op};

    include!("recipes/chunks.rs");

    impl<F: AsyncFn(&[Delivery]) -> io::Result<()>> Table for F {
        async fn insert(&self, input: &[Delivery]) -> io::Result<()> {
            self(input).await
        }
    }

    // A2, A7
    #[tokio::test(start_paused = true)]
    async fn a_failed_write_ends_the_loop_and_acknowledges_only_the_chunks_before_it() {
        let stream = KinesisStream::reliable("quakes");
        let (quakes, verdicts) = testing::subscription(["quake"; 502]).stream(stream).await;
        let is_first = Cell::new(true);
        let insert =
            async |_: &[Delivery]| if is_first.replace(false) { Ok(()) } else { Err(io::Error::other("refused")) };
        let error = timeout(Duration::from_mins(1), archive(quakes, &insert)).await.unwrap().unwrap_err();
        assert_eq!(error.to_string(), "refused");
        let nacked = Verdict::Nacked { reason: Some("refused".into()), after: None };
        assert_eq!(verdicts.all(), [vec![Verdict::Acked; 500], vec![nacked; 2]].concat());
    }

    // B15
    #[tokio::test(start_paused = true)]
    async fn a_write_that_hangs_ends_the_loop_and_acknowledges_nothing() {
        let stream = KinesisStream::reliable("quakes");
        let (quakes, verdicts) = testing::subscription(["quake"]).stream(stream).await;
        let hang = async |_: &[Delivery]| future::pending().await;
        let error = timeout(Duration::from_secs(31), archive(quakes, &hang)).await.unwrap().unwrap_err();
        assert_eq!(verdicts.all(), [Verdict::Nacked { reason: Some(error.to_string()), after: None }]);
    }

    // A1
    #[tokio::test]
    async fn a_commit_that_fails_ends_nothing_and_its_checkpoint_is_stored_later() {
        let (kinesis, dynamodb, faults) = (Emulator::start(), DynamoDb::start(), Faults::default());
        kinesis.create_stream("quakes", 1).await;
        kinesis.put_all("quakes", (0..501).map(|id| (id.to_string(), "quake"))).await;
        dynamodb.create_table("leases", "leaseKey").await;
        let table = dynamodb.faulty(&faults);
        let leases = DynamoDbLeaseStore::new("leases").unwrap().endpoint(table.endpoint()).region("us-east-1");
        let broker = KinesisBroker::new()
            .consumer("default")
            .endpoint(kinesis.endpoint())
            .region("us-east-1")
            .test_credentials();
        let broker = broker.lease_store(leases.test_credentials()).connect().await.unwrap();
        let stream = KinesisStream::reliable("quakes").stop_at_tip();

        // The table refuses all writes from the first chunk to the second, so the first commit has to fail.
        let rows = Cell::new(0);
        let insert = async |chunk: &[Delivery]| {
            if rows.get() == 0 {
                let _throttling = faults.on(Op::UpdateItem).fail(AwsError::THROTTLED);
            } else {
                faults.lift_all();
            }
            rows.set(rows.get() + chunk.len());
            Ok(())
        };
        for run in ["the first run", "a restart"] {
            let quakes = broker.subscribe(stream.clone()).await.unwrap();
            let closer = quakes.closer();
            timeout(Duration::from_mins(1), archive(quakes, &insert)).await.unwrap().unwrap();
            assert!(closer.close().await.is_complete());
            assert_eq!(rows.get(), 501, "after {run}");
        }
    }
}

mod own_sink {
    use kinesis_stream::testing::{self, Verdict};
    use tokio::{
        io::{BufWriter, duplex},
        time::{Duration, timeout},
    };

    include!("recipes/own_sink.rs");

    // A1
    #[tokio::test(start_paused = true)]
    async fn each_record_is_flushed_and_acknowledged() {
        let (quakes, verdicts) = testing::subscription(["1", "2"]).stream(KinesisStream::reliable("quakes")).await;
        let mut output = Vec::new();
        copy(quakes, BufWriter::new(&mut output)).await.unwrap();
        assert_eq!(output, b"12");
        assert_eq!(verdicts.all(), [Verdict::Acked, Verdict::Acked]);
    }

    // A2
    #[tokio::test(start_paused = true)]
    async fn a_failed_write_ends_the_pipeline_and_acknowledges_nothing() {
        let stream = KinesisStream::reliable("quakes");
        let (quakes, verdicts) = testing::subscription(["1", "2"]).stream(stream).await;
        let (output, reader) = duplex(1);
        drop(reader);
        let error = copy(quakes, output).await.unwrap_err();
        assert_eq!(verdicts.get(0), Verdict::Nacked { reason: Some(error.to_string()), after: None });
        assert_ne!(verdicts.get(1), Verdict::Acked);
    }

    // A2
    #[tokio::test(start_paused = true)]
    async fn a_record_in_the_sink_is_not_acknowledged_when_the_pipeline_is_dropped() {
        let stream = KinesisStream::reliable("quakes");
        let (quakes, verdicts) = testing::subscription(["more than fits"]).stream(stream).await;
        let (output, _reader) = duplex(1);
        timeout(Duration::from_secs(5), copy(quakes, output)).await.unwrap_err();
        assert_eq!(verdicts.all(), [Verdict::Dropped]);
    }
}
