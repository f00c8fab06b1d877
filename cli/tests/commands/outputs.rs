//! What reaches a pipe or a terminal.

use super::{served::Served, *};

/// A control of each kind: C0, C1, delete, bidi.
const HARMFUL: &str = "a\u{1b}[2J\u{9b}\u{7f}\u{202e}\u{2066}z";
const ESCAPED: &str = r"a\u{1b}[2J\u{9b}\u{7f}\u{202e}\u{2066}z";

#[tokio::test(flavor = "multi_thread")]
async fn no_command_panics_at_a_closed_pipe() {
    let served = Served::start("quakes:1 --table leases").await;
    served.kinesis.put("quakes", "k", vec![0x1f, 0x8b, 0]).await;
    served.lease("other", "quakes", "worker").await;
    served.write("bad.txt", "no JSON\n".repeat(3_000) + r#"{"id":"last"}"#);
    let table = [
        ("put bad.txt --key-field id", 5),
        ("tail --from 2024-01-01", 0),
        ("tail --no-follow", 0),
        ("leases --watch 0s", 0),
        ("lag", 0),
        ("shards --json", 0),
        ("shards -s nope", 1),
        ("reset --to 2024-01-01", 0),
        ("release --owner nobody", 3),
        ("top", 1),
        ("serve a --port 0", 0),
        ("completions bash", 0),
        ("--help", 0),
        ("tail --nope", 2),
        ("streams", 0),
        ("create new:1", 0),
        ("keys", 0),
        ("redrive", 0),
    ];
    for (command, code) in table {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut tool = served.command(command);
        let status = tool.env("RUST_LOG", "info").stdout(writer.try_clone().unwrap()).stderr(writer).status();
        assert_eq!(timeout(PATIENCE, status).await.unwrap().unwrap().code(), Some(code), "{command}");
    }
    assert_eq!(fields(&served.records("quakes").await, "partition_key"), ["k", "last"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_is_silent_when_its_reader_has_enough() {
    let served = Served::start("quakes:1").await;
    served.kinesis.put_all("quakes", [("k", "a"); 3]).await;
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let tail = served.command("tail --from horizon --no-follow").stdout(writer).stderr(Stdio::piped()).spawn().unwrap();
    let ended = timeout(PATIENCE, tail.wait_with_output()).await.unwrap().unwrap();
    assert_eq!((ended.status.code(), String::from_utf8(ended.stderr).unwrap().as_str()), (Some(0), ""));
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_name_the_options_of_the_tool() {
    let served = Served::start("quakes:1 --table leases").await;
    let table = [
        ("leases --table nope", "check --table and --region"),
        ("reset --to horizon --table nope", "serve --table NAME"),
        ("lag --table arn:aws:dynamodb:eu-west-1:123456789012:table/leases", "use --region eu-west-1"),
        ("lag --kcl-stream quakes", "invalid --kcl-stream"),
        ("lag --kcl-stream 123456789012:other:1", "--kcl-stream has no stream"),
        ("tail -s nope", "`kinesis-stream streams` lists"),
    ];
    for (command, advice) in table {
        let said = served.run(command).await.failed(1);
        let of_library = ["()", "::", "_at", "kcl_", "LeaseStore"].iter().any(|word| said.contains(word));
        assert!(said.contains(advice) && !of_library, "{command}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_warning_names_the_options_of_the_tool() {
    let site = Site::new(1).await;
    site.kinesis.faults().on(Op::PutRecords).delay(Duration::from_millis(50));
    let put = site.feed(STREAM, "put --key k", "a\n".repeat(100).as_bytes()).await;
    assert!(put.code == 0 && put.err.contains("add --aggregate or --unordered") && !put.err.contains("::"), "{put:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_output_has_a_control_or_bidi_character() {
    let served = Served::start("quakes:1 dead:1 --table leases").await;
    served.kinesis.put("quakes", HARMFUL, HARMFUL).await;
    served.kinesis.put("dead", HARMFUL, redrive::letter(1, HARMFUL, HARMFUL)).await;
    served.lease("default", "quakes", HARMFUL).await;
    served.lease(HARMFUL, "quakes", "worker").await;
    let of = format!("keys --of {HARMFUL}");
    let shown =
        ["tail --from horizon -n 1", "leases --watch 0s", "lag", "release 0", "keys", &of, "redrive dead", "streams"];
    for command in shown {
        let text = served.run(command).await.done();
        assert!(text.contains(ESCAPED) && text.is_ascii() && !text.contains('\u{1b}'), "{command}: {text:?}");
        let json = served.run(&format!("{command} --json")).await.done();
        assert!(json.bytes().all(|byte| matches!(byte, b' '..=b'~' | b'\n')), "{command}: {json:?}");
        let meant: String = json.lines().map(|line| serde_json::from_str::<Value>(line).unwrap().to_string()).collect();
        assert!(meant.contains(&Value::from(HARMFUL).to_string()), "{command}: {json}");
    }
    let quoted = ["put @", "shards -s @", "tail --shard @", "tail --from @", "@", "leases --watch 0s --consumer x@"];
    for command in quoted {
        let said = served.run(&command.replace('@', HARMFUL)).await.err;
        assert!(said.contains(r"\u{202e}") && !said.contains(['\u{1b}', '\u{9b}', '\u{202e}']), "{command}: {said:?}");
    }
    assert_eq!(served.run("tail --from horizon -n 1 --raw").await.done(), format!("{HARMFUL}\n"));
    #[cfg(target_os = "linux")]
    for command in ["tail --from horizon -n 1 --raw", "top"] {
        served.on_terminal(160, command, |screen| screen.contains(ESCAPED)).await;
    }
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_narrow_top_keeps_the_number_of_the_shard_and_shows_records_a_second() {
    let served = Served::start("quakes:12 --table leases").await;
    served.lease("default", "quakes", "worker-1").await;
    let produce = async {
        loop {
            served.kinesis.put_to_shard("quakes", "shardId-000000000011", "k", "a").await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let row = |screen: &str, shard: &str| {
        let cells = |line: &str| line.replace('│', " ").split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        screen.lines().map(cells).find(|cells| cells.first().is_some_and(|first| first == shard)).unwrap_or_default()
    };
    let rate = |screen: &str, shard: &str| row(screen, shard).last()?.parse::<u32>().ok();
    let is_wanted =
        |screen: &str| rate(screen, "11") > Some(0) && (0..11).all(|it| rate(screen, &it.to_string()) == Some(0));
    let screen = tokio::select! {
        screen = served.on_terminal(60, "top --every 200ms --lag-every 1s", is_wanted) => screen,
        never = produce => never,
    };
    assert_eq!(row(&screen, "SHARD"), ["SHARD", "STATE", "OWNER", "LAG", "SPEED", "DONE", "IN", "REC/S"], "{screen}");
    assert_eq!((row(&screen, "11")[1].as_str(), row(&screen, "0")[2].as_str()), ("unread", "worker-1"), "{screen}");
}
