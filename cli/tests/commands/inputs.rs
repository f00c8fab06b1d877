//! What `put` takes, and what it refuses.

use aws_smithy_types::base64;
use serde_json::json;

use super::{served::Served, *};

#[tokio::test(flavor = "multi_thread")]
async fn each_row_of_csv_is_an_object() {
    let served = Served::start("quakes:1").await;
    served.write("a.csv", "id,place\r\nk,\"Anza,\n\"\"CA\"\"\"\r\nk\r\nk,007\r\n");
    served.write("b.csv", "\u{feff}place;id\n1,5;k\n".encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>());
    let said = served.feed("put a.csv b.csv - --format csv --key-field id", b"id\tplace\nk\tx\n").await.failed(5);
    assert!(said.starts_with("a.csv, line 4: the header has 2 fields, and this row 1\n"), "{said}");
    served.write("title.csv", "Quakes\n\nid:place\nk:y\n");
    let said = served.run("put title.csv --format csv --separator :").await.failed(5);
    assert!(said.contains("add --skip-lines 2"), "{said}");
    served.run("put title.csv --format csv --separator : --skip-lines 2 --key k").await.done();
    let records = served.records("quakes").await;
    let payloads = [
        r#"{"id":"k","place":"Anza,\n\"CA\""}"#,
        r#"{"id":"k","place":"007"}"#,
        r#"{"place":"1,5","id":"k"}"#,
        r#"{"id":"k","place":"x"}"#,
        r#"{"id":"k","place":"y"}"#,
    ];
    assert_eq!(fields(&records, "payload"), payloads);
    assert_eq!(fields(&records, "partition_key"), ["k"; 5]);
    let lines = served.run("put title.csv").await;
    assert!(lines.out.starts_with("published 3 records") && lines.err.contains("--format csv"), "{lines:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_whole_file_is_one_record_and_headers_go_with_each() {
    let served = Served::start("quakes:1").await;
    let binary = b"\x1f\x8b\0\xff\r\n";
    served.write("a.bin", binary);
    served.write("b.json", "{\n\"id\": \"k\"\n}\n");
    served.write("large", vec![b'x'; (10 << 20) + 1]);
    assert!(served.run("put a.bin large --whole-file --key k").await.failed(5).starts_with("large: too large"));
    served.run("put b.json --whole-file --key-field id").await.done();
    served.feed("put --key k --header a=b=c -H \"trace: x=1\" -n 1", b"line\nnot this\n").await.done();
    let records = served.records("quakes").await;
    assert_eq!(fields(&records, "partition_key"), ["k"; 3]);
    assert_eq!(records[0]["payload_base64"], base64::encode(binary));
    assert_eq!(fields(&records[1..], "payload"), ["{\n\"id\": \"k\"\n}\n", "line"]);
    assert_eq!(records[2]["headers"], json!({ "a": "b=c", "trace": "x=1" }));
    assert!(served.run("put --header a").await.failed(2).contains("NAME=VALUE"));
}

#[tokio::test(flavor = "multi_thread")]
async fn binary_input_is_refused_before_anything_is_sent() {
    let served = Served::start("quakes:1").await;
    served.write("good.txt", "a\n");
    let table: [(&[u8], &str); 3] = [
        (b"PAR1\x15\x04\ntext\nmore\n\0PAR1", "a Parquet file"),
        (b"%PDF-1.7\ntext\n", "a PDF document"),
        (b"x\ntext\nmore\n\0\0\x05\xff\n", "binary"),
    ];
    for (bytes, what) in table {
        served.write("x", bytes);
        for command in ["put x", "put good.txt x", "put"] {
            let said = served.feed(command, bytes).await.failed(5);
            assert!(said.contains(&format!("it is {what}")) && said.contains("--whole-file"), "{command}: {said}");
        }
    }
    for (bytes, _) in [table[0], table[2]] {
        for command in ["put --format lines", "put --format csv"] {
            assert!(served.feed(command, bytes).await.failed(5).contains("it is binary"), "{command}");
        }
    }
    assert_eq!(served.records("quakes").await, [] as [Value; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn json_behind_a_comment_is_not_published_as_lines() {
    let served = Served::start("quakes:1").await;
    for comment in ["// quakes", "# quakes", "/* quakes */", "Warning: old client"] {
        served.write("a.json", format!("{comment}\n[\n  {{\"id\": 1}},\n  {{\"id\": 2}}\n]\n"));
        let said = served.run("put a.json").await.failed(5);
        assert!(said.contains("JSON begins in line 2, behind a comment") && said.contains("--skip-lines 1"), "{said}");
    }
    served.run("put a.json --skip-lines 1 --key k").await.done();
    let said = served.feed("put --key k", b"// quakes\n{}\n").await.failed(5);
    assert!(said.starts_with("standard input, line 1: it is a comment"), "{said}");
    assert_eq!(fields(&served.records("quakes").await, "payload"), [r#"{"id": 1}"#, r#"{"id": 2}"#, "{}"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_list_of_bad_lines_is_capped() {
    let served = Served::start("quakes:1").await;
    served.write("bad.txt", "no JSON\n".repeat(3_000));
    let said = served.run("put bad.txt --key-field id").await.failed(5);
    let end = "and 2980 more (--show-errors 3000 names all)\nerror: 3000 of 3000 records cannot be published\n";
    assert!(said.lines().count() == 22 && said.ends_with(end), "{} lines", said.lines().count());
    assert_eq!(served.run("put bad.txt --key-field id --show-errors 3000").await.failed(5).lines().count(), 3_001);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_format_is_not_overruled_by_a_signature() {
    let served = Served::start("quakes:1").await;
    served.feed("put --key k --format lines", b"%PDF-1.7 was uploaded\nnext\n").await.done();
    served.feed("put --key k --format csv", &records::gzip(b"BZh1\nx\n")).await.done();
    assert_eq!(
        fields(&served.records("quakes").await, "payload"),
        ["%PDF-1.7 was uploaded", "next", r#"{"BZh1":"x"}"#]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_byte_order_mark_makes_input_utf_16_and_damaged_text_is_not_published() {
    let served = Served::start("quakes:1").await;
    for (command, bytes) in [("put", &b"a\0b\0c\0"[..]), ("put --format lines", b"a\0b\0c\0"), ("put", b"\0a\0b\0\n")] {
        assert!(served.feed(command, bytes).await.failed(5).contains("UTF-16 without a byte order mark"));
    }
    // `@` becomes half a surrogate pair.
    let utf_16 = |text: &str| -> Vec<u8> {
        let units = format!("\u{feff}{text}").encode_utf16().collect::<Vec<_>>();
        units.into_iter().map(|unit| if unit == 0x40 { 0xd800 } else { unit }).flat_map(u16::to_le_bytes).collect()
    };
    let table = [
        ("lines", utf_16("one\nt@o\nthree"), "line 2"),
        ("lines", [utf_16("cu"), b"t".to_vec()].concat(), "line 1"),
        ("json", utf_16(r#"["@"]"#), "value 1"),
        ("csv", utf_16("id\n@\n"), "line 2"),
        ("aws", utf_16(r#"[{"PartitionKey":"@","Data":"YQ=="}]"#), "record 1"),
    ];
    for (format, bytes, place) in table {
        let said = served.feed(&format!("put --format {format}"), &bytes).await.failed(5);
        assert!(said.contains(&format!("{place}: its UTF-16 is damaged")), "{said}");
    }
    served.feed("put", "\u{feff}\u{fffd}".as_bytes()).await.done();
    let mut payloads: Vec<_> = served.records("quakes").await.iter().map(|it| it["payload"].to_string()).collect();
    payloads.sort();
    assert_eq!(payloads, ["\"one\"", "\"three\"", "\"\u{fffd}\""]);
}

#[tokio::test(flavor = "multi_thread")]
async fn json_in_a_markdown_fence_is_not_published_as_lines() {
    let served = Served::start("quakes:1").await;
    for before in ["", "Here are the quakes:\n\n"] {
        for json in [r#"[{"id":1},{"id":2}]"#, "[\n{\"id\":1},\n{\"id\":2}\n]"] {
            let said = served.feed("put", format!("{before}```json\n{json}\n```\n").as_bytes()).await.failed(5);
            assert!(said.contains("Markdown fence"), "{said}");
        }
    }
    assert_eq!(served.records("quakes").await, [] as [Value; 0]);
    served.feed("put", b"Run this:\n```sh\nls\n```\n").await.done();
}
