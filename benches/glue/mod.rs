//! A hit in the cache of Glue's schemas, against decoding its record.
//!
//! The baseline is uncompressed JSON into a struct. `apache-avro` takes longer for the same earthquake, and would add
//! its crates to every build of the workspace.

use std::hint::black_box;

use kinesis_stream::{
    GlueSchemas,
    payload::{self, GlueRecord},
};
use kinesis_stream_support::earthquakes;

use crate::ratios::Group;

pub(crate) const RECORDS: usize = 1_707;

#[derive(serde::Deserialize)]
#[expect(dead_code, reason = "only the decoding is measured")]
struct Quake {
    id: String,
    net: String,
    time: i64,
    mag: f64,
    place: String,
    lon: f64,
    lat: f64,
}

pub(crate) fn measure(group: &mut Group) {
    let ids: Vec<_> = (0..RECORDS).map(|number| format!("{:032x}", number % 2).parse().expect("a UUID")).collect();
    let quakes = ids.iter().zip(earthquakes::EVENTS.lines());
    let payloads: Vec<_> = quakes.map(|(id, json)| GlueRecord::new(*id, json).encode()).collect();
    let decode_all = || {
        for bytes in &payloads {
            black_box(payload::glue(bytes).and_then(|record| payload::json::<Quake>(&record.body)).expect("a quake"));
        }
    };
    group.bench("decode", |bencher| bencher.iter(decode_all));

    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    let schemas = GlueSchemas::new(async |id| anyhow::Ok(Some(id)));
    let get_all = async || {
        for id in &ids {
            black_box(schemas.get(*id).await.expect("a schema"));
        }
    };
    group.bench("cache-hit", |bencher| bencher.iter(|| runtime.block_on(get_all())));
}
