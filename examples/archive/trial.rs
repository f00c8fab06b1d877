//! One run: emulators, records, and workers that are disturbed. Then the files must hold each event once.

use std::time::Duration;

use kinesis_stream::Bytes;
use kinesis_stream_support::{
    DynamoDb, Emulator, Rng,
    programs::{ArchiveReader, Breach, Failure, Signal, Trial, kill_until_done, samples::logs},
};
use tokio::time::sleep;

use crate::{Options, place::Place, worker::STREAM};

/// The number of records in a backlog.
const BACKLOG: u64 = 1_000;

/// Plays the storm with this seed, or else archives a backlog with one worker at a time.
pub(crate) async fn run(options: &Options, place: &Place, seed: Option<u64>) -> Result<(), Failure> {
    let mut reader = ArchiveReader::new(place.open()?, &place.prefix, ids);
    let (kinesis, dynamodb) = (Emulator::start(), DynamoDb::start());
    kinesis.create_stream(STREAM, 3).await;
    let mut worker =
        vec!["worker".into(), kinesis.endpoint(), dynamodb.endpoint(), place.store.clone(), place.prefix.clone()];
    worker.extend(place.parquet.then(|| "--parquet".into()));

    let mut expected = logs::expected(BACKLOG);
    if let Some(seed) = seed {
        let publish = async |number| {
            let (key, payload) = logs::record(number);
            kinesis.put(STREAM, &key, payload).await;
            sleep(Duration::from_millis(50)).await;
        };
        let mut trial = Trial::new(&kinesis, STREAM, worker);
        let (published, log) = trial.rage(Rng(seed), 12, publish).await?;
        println!("seed {seed}: {published} records published; {log}");
        expected = logs::expected(published);
        trial.check(&expected, async || Ok(reader.ids().await?.to_vec())).await?;
    } else {
        kinesis.put_all(STREAM, (0..BACKLOG).map(logs::record)).await;
        // Under the same name, a worker gets the leases of the killed one at once.
        worker.extend(["--owner=archiver".into(), "--stop-at-tip".into()]);
        let kills = kill_until_done(&worker, async |worker, _| {
            let before = reader.ids().await?.len();
            while let (Some(after), None) = (options.kill_after, worker.ended()?) {
                if reader.ids().await?.len() - before >= after.get() {
                    worker.signal(Signal::Kill)?;
                }
                sleep(Duration::from_millis(20)).await;
            }
            Ok(())
        });
        println!("{BACKLOG} records published, {} kills", kills.await?);
        expected.audit(reader.ids().await?).check(&[Breach::Reordered])?;
    }
    println!("{} in {}", reader.summary(), place.store);
    options.download.as_ref().map_or(Ok(()), |folder| reader.save(folder, &expected))
}

/// The ids of the events in a file.
fn ids(file: &Bytes) -> Result<Vec<String>, Failure> {
    #[cfg(feature = "parquet")]
    if file.starts_with(b"PAR1") {
        use parquet::{
            file::reader::{FileReader, SerializedFileReader},
            record::RowAccessor,
        };
        let file = SerializedFileReader::new(file.clone())?;
        return file.get_row_iter(None)?.map(|row| Ok(row?.get_string(3)?.clone())).collect();
    }
    logs::ids_in_json_lines(file)
}
