//! Enhanced fan-out on the wire, against the emulator in this process. The suite `end_to_end` runs in this mode, too,
//! if `KINESIS_STREAM_FAN_OUT` is set.

use aws_sdk_kinesis::types::ConsumerStatus;
use futures::StreamExt;
use kinesis_stream::{ErrorClass, FanOut, KinesisError, KinesisPosition, KinesisStream, MemoryLeaseStore, Outgoing};
use kinesis_stream_support::{Emulator, Op, chain, scaled};
use tokio::time::{Duration, sleep, timeout};

use crate::{
    clock::without_waiting,
    wire::{PATIENCE, eventually, hiding, instance, item, quick, reading, record, text},
};

fn pushed(stream: &str) -> KinesisStream {
    quick(stream).fan_out(FanOut::registered("alerts"))
}

async fn emulator(least: Duration, most: Duration) -> Emulator {
    let kinesis = Emulator::builder().subscriptions_last(least, most).start();
    kinesis.create_stream("s", 1).await;
    kinesis
}

/// The status of the consumer. None if there is none.
async fn consumer(kinesis: &Emulator) -> Option<ConsumerStatus> {
    let described = kinesis.client().describe_stream_summary().stream_name("s").send().await.unwrap();
    let arn = described.stream_description_summary.unwrap().stream_arn;
    let listed = kinesis.client().list_stream_consumers().stream_arn(arn).send().await.unwrap();
    listed.consumers.unwrap_or_default().pop().map(|consumer| consumer.consumer_status)
}

// R11
#[tokio::test]
async fn records_are_pushed_without_a_gap_or_a_duplicate_over_subscriptions_that_end() {
    let kinesis = emulator(Duration::from_secs(5), Duration::from_secs(6)).await;
    kinesis.put("s", "key", "old").await;
    let at_tip = pushed("s").initial_position(KinesisPosition::latest());
    let mut subscription = reading(&kinesis, &MemoryLeaseStore::new(), at_tip).await;
    let (records, pause) = scaled((70, 200), (140, 100));
    let put = async {
        for i in 0..records {
            kinesis.put("s", "key", i.to_string()).await;
            sleep(Duration::from_millis(pause)).await;
        }
    };
    let read = async {
        for i in 0..records {
            let delivery = record(&mut subscription).await;
            assert_eq!(text(&delivery), i.to_string());
            delivery.ack();
        }
    };
    tokio::join!(put, read);
    let count = |op| kinesis.faults().count(op);
    // 14 seconds of records, and 6 for each subscription.
    assert!(count(Op::SubscribeToShard) >= 3);
    assert_eq!(count(Op::GetRecords), 0);
}

// R11, L4
#[tokio::test]
async fn a_consumer_is_registered_once_and_stays_until_it_is_deregistered() {
    let kinesis = emulator(Duration::ZERO, Duration::from_mins(5)).await;
    let broker = instance(&kinesis, &MemoryLeaseStore::new()).await;
    let subscription = broker.subscribe(pushed("s")).await.unwrap();
    assert_eq!(consumer(&kinesis).await, Some(ConsumerStatus::Active));
    assert!(subscription.close().await.is_clean());
    assert_eq!(consumer(&kinesis).await, Some(ConsumerStatus::Active));
    for _ in 0..2 {
        broker.deregister_fan_out("s", FanOut::registered("alerts")).await.unwrap();
        eventually("the consumer is gone", async || consumer(&kinesis).await.is_none()).await;
    }
}

// R11
#[tokio::test]
async fn another_program_with_the_same_consumer_is_told_and_costs_no_record() {
    let kinesis = emulator(Duration::ZERO, Duration::from_mins(5)).await;
    let mut first = reading(&kinesis, &MemoryLeaseStore::new(), pushed("s")).await;
    let second = reading(&kinesis, &MemoryLeaseStore::new(), hiding("s").fan_out(FanOut::registered("alerts"))).await;
    let second = tokio::spawn(second.for_each(async |delivery| delivery.unwrap().ack()));
    let (mut taken, mut told) = (Vec::new(), None);
    for i in 0.. {
        kinesis.put("s", "key", i.to_string()).await;
        while taken.len() <= i {
            match item(&mut first).await.unwrap() {
                Ok(delivery) => {
                    taken.push(text(&delivery).parse::<usize>().unwrap());
                    delivery.ack();
                }
                Err(error) => told = Some(error),
            }
        }
        if told.is_some() {
            break;
        }
        sleep(Duration::from_millis(500)).await;
    }
    second.abort();
    assert_eq!(taken, (0..taken.len()).collect::<Vec<_>>());
    let told = told.unwrap();
    assert_eq!(told.class(), ErrorClass::Transient);
    assert!(chain(&told).contains("ResourceInUseException: Another one took over."), "{}", chain(&told));
}

// R11
#[tokio::test]
async fn a_shard_that_nobody_takes_records_of_holds_up_neither_others_nor_the_publisher() {
    let kinesis = emulator(Duration::ZERO, Duration::from_mins(5)).await;
    let store = MemoryLeaseStore::new();
    kinesis.create_stream("t", 3).await;
    let broker = instance(&kinesis, &store).await;
    let mut stalled = broker.subscribe(pushed("t").max_buffered_bytes(1).lease_ttl(PATIENCE)).await.unwrap();
    let payload = vec![b'.'; 300_000];
    for i in 0..12 {
        kinesis.put("t", &format!("key {i}"), payload.clone()).await;
    }
    let _held = record(&mut stalled).await;
    let mut quick = broker.subscribe(pushed("s").lease_ttl(PATIENCE)).await.unwrap();
    without_waiting(async {
        for _ in 0..10 {
            broker.publisher().publish("s", Outgoing::new("key", "payload")).await.unwrap();
            record(&mut quick).await.ack();
        }
    })
    .await;
}

// R11, L4
#[tokio::test]
async fn an_arn_that_no_consumer_has_is_refused_at_the_start() {
    let kinesis = emulator(Duration::ZERO, Duration::from_mins(5)).await;
    let broker = instance(&kinesis, &MemoryLeaseStore::new()).await;
    let arn = "arn:aws:kinesis:us-east-1:000000000000:stream/s/consumer/alerts:1700000000";
    let refused = timeout(Duration::from_secs(10), broker.subscribe(quick("s").fan_out(FanOut::arn(arn)))).await;
    let refused = refused.unwrap().err().unwrap();
    assert!(matches!(&refused, KinesisError::FanOut { consumer, .. } if **consumer == *arn), "{refused}");
    assert!(chain(&refused).contains("the stream has no consumer with this ARN"), "{}", chain(&refused));
}
