//! The names of an archive's folders, beside the fields of its items.

use futures::TryStreamExt;
use serde_json::{Value, json};

use super::steps::{Bucket, to_end};
use crate::{
    simulation::model::harness::{Harness, reliable},
    sinks::archive::{Files, JsonLines},
};

#[tokio::test(start_paused = true)]
async fn a_default_folder_must_not_hide_a_field() {
    let plain = || Files::<Value, _>::new(JsonLines::plain);
    for (files, field, is_refused) in [
        (plain(), "Date", true),
        (plain(), "hour", true),
        (plain(), "day", false),
        (plain().hourly("arrival_date", "arrival_hour"), "date", false),
        (plain().hourly("date", "hour"), "date", false),
    ] {
        let (harness, archive) = (Harness::new(&["a"]), Bucket::default().archive());
        harness.kinesis.put("a", 1);
        let records = harness.instance("me").subscribe(archive.resume(reliable().stop_at_tip())).await;
        let items = records.map_ok(|record| record.map(|_| json!({ field: "1969" })));
        let error = to_end(archive.write(items, files)).await.err().map(|error| error.to_string());
        assert_eq!(error.as_ref().map(|error| error.contains("`hourly`")), is_refused.then_some(true), "{error:?}");
    }
}
