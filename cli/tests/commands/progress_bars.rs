//! The progress bars of `put` and `keys`, on a terminal.

use super::{served::Served, *};

/// A shell with `TERM`, without which no bar is drawn.
async fn shell() -> Served {
    let mut served = Served::start("orders:1").await;
    served.set_variable("TERM", "xterm");
    served
}

/// Runs `put` on a file, and checks that the screen shows `message` and no remains of the bar.
async fn assert_put_erases_bar(served: &Served, options: &str, input: &str, message: &str) {
    served.write("input", input);
    let command = format!("put input {options}");
    let screen = served.on_terminal(250, &command, |screen| screen.contains(") to orders in ")).await;
    assert!(screen.contains(message) && !screen.contains(" read,"), "{command} shows:\n{screen}");
}

/// A stream with one record, whose first page makes `keys` read a second page.
async fn site_with_two_pages() -> Site {
    let site = Site::new(1).await;
    site.put(&["a"]).await;
    site.kinesis.faults().on(Op::GetRecords).nth(1).edit(|page| page["MillisBehindLatest"] = 90_000.into());
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn put_erases_its_bar_before_the_note_on_format_aws() {
    let input = r#"{"Records":[{"Data":"YQ==","PartitionKey":"k"}]}"#;
    assert_put_erases_bar(&shell().await, "", input, "--format aws").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn put_erases_its_bar_before_the_notes_on_typed() {
    let served = shell().await;
    for (input, note) in [("a,b\n\"1\",\"2\"\n", "all its values in quotes"), ("a,b\n1,2\nx,3\n", "some values")] {
        assert_put_erases_bar(&served, "--format csv --typed", input, note).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn put_erases_its_bar_before_a_rejected_record() {
    assert_put_erases_bar(&shell().await, "--key-field id", "{}\n{\"id\":1}\n", "it has no field").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn put_erases_its_bar_before_a_warning_of_the_library() {
    let site = Site::new(1).await;
    site.kinesis.faults().on(Op::PutRecords).delay(Duration::from_millis(50));
    let options = format!("--key k --endpoint {}", site.kinesis.endpoint());
    assert_put_erases_bar(&shell().await, &options, &"a\n".repeat(100), "a busy partition key").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_erases_its_bar_before_a_log_line() {
    let (mut served, site) = (shell().await, site_with_two_pages().await);
    // The SDK then logs a line for each response.
    served.set_variable("RUST_LOG", "aws_sdk_kinesis=debug");
    let command = format!("keys --endpoint {}", site.kinesis.endpoint());
    let screen = served.on_terminal(250, &command, |screen| screen.contains("Throttled writes")).await;
    assert!(screen.contains("get_records") && !screen.contains(" read"), "{screen}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_bar_of_keys_counts_one_record() {
    let (served, site) = (shell().await, site_with_two_pages().await);
    site.kinesis.faults().on(Op::GetRecords).nth(2).hang();
    let command = format!("keys --endpoint {}", site.kinesis.endpoint());
    let screen = served.on_terminal(120, &command, |screen| screen.contains(" read")).await;
    assert!(screen.contains(" 1 record read"), "{screen}");
}
