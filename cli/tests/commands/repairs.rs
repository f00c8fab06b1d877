//! `redrive` with `--transform`, `--dismiss`, `--check` and `--first-run`.

use std::fs;

use super::{
    redrive::{letter, payloads},
    served::Served,
    *,
};

/// A stream `dead` with letters of the key `k`, and a state file `s` of an earlier run.
async fn with_letters(letters: impl IntoIterator<Item = String>) -> Served {
    let served = Served::start("orders:1 dead:1 scratch:1").await;
    served.kinesis.put_all("dead", letters.into_iter().map(|letter| ("k", letter)).collect::<Vec<_>>()).await;
    served.write("s", "kinesis-stream-redrive/1\n");
    served
}

fn letter_with(number: u32, field: &str, value: impl Into<Value>) -> String {
    let mut letter: Value = serde_json::from_str(&letter(number, "k", "late")).unwrap();
    letter[field] = value.into();
    letter.to_string()
}

#[cfg(unix)]
async fn transform(served: &Served, command: &str, options: &str) -> Ended {
    finish(served.command(&format!("redrive dead --state s {options}")).args(["--transform", command]), b"").await
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread")]
async fn one_repair_leads_from_the_alarm_to_the_empty_list() {
    let served = with_letters([letter(1, "k", "typo"), letter(2, "k", "test order"), letter(11, "k", "typo")]).await;
    let said = served.run("redrive dead --state s --check").await.failed(4);
    assert!(said.contains("3 dead letters are pending; the oldest expires at 2"), "{said}");
    assert!(said.ends_with("in 24h\n"), "{said}");

    let preview = transform(&served, "tr 1 7", "--reason typo").await.done();
    assert!(preview.contains("  before: 11\n  after:  77\n"), "{preview}");
    assert_eq!(payloads(&served.kinesis, STREAM).await, "");
    for _ in 0..2 {
        transform(&served, "tr 1 7", "--reason typo --apply").await.done();
        assert_eq!(payloads(&served.kinesis, STREAM).await, "7 77");
    }

    let dry = served.run("redrive dead --state s --dismiss").await.done();
    assert!(dry.ends_with("To dismiss 1 dead letter, repeat the command with --apply.\n"), "{dry}");
    assert!(served.run("redrive dead --state s --check").await.failed(4).contains("1 dead letter is pending"));
    assert!(fs::read_to_string(served.home.join("s")).unwrap().starts_with("kinesis-stream-redrive/1\n"));
    served.run("redrive dead --state s --dismiss --apply").await.done();
    assert!(fs::read_to_string(served.home.join("s")).unwrap().starts_with("kinesis-stream-redrive/2\n"));
    let table = "\
LETTERS  DONE BEFORE  PUBLISHED  DISMISSED  PENDING  STREAM  REASON
      2            2          0          0        0  orders  typo
      1            0          0          1        0  orders  test order
There is nothing to publish.
";
    assert_eq!(served.run("redrive dead --state s --check").await.done(), table);
    served.run("redrive dead --state s --apply").await.done();
    assert_eq!(payloads(&served.kinesis, STREAM).await, "7 77");
    served.run("redrive dead --state s --apply --to scratch").await.done();
    assert_eq!(payloads(&served.kinesis, "scratch").await, "1 11");
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_fails_leaves_its_letter_pending() {
    let served = with_letters([letter(1, "k", "late")]).await;
    let table = [
        (r"printf 'part'; printf 'no \033[2J' >&2; exit 3", r"exit status: 3: no \u{1b}[2J"),
        ("printf part; kill -9 $$", "signal: 9"),
        ("no-such-command", "not found"),
        ("true", "printed nothing"),
        ("yes", "printed more than 10 MiB"),
    ];
    for (command, cause) in table {
        let dry = transform(&served, command, "").await;
        assert!(dry.err.contains(cause), "{command}: {dry:?}");
        let said = transform(&served, command, "--apply").await.failed(5);
        assert!(said.contains(cause) && !said.contains("twice"), "{command}: {said}");
    }
    assert_eq!(payloads(&served.kinesis, STREAM).await, "");
    assert_eq!(fields(&served.run("redrive dead --state s --json").await.json(), "pending"), [1]);
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread")]
async fn a_command_gets_the_payload_as_its_input_and_changes_nothing_else() {
    let text = format!("$(touch hit)'\"; touch hit\n\u{1b}{}", "x".repeat(300_000));
    let headers = serde_json::json!([{ "name": "trace", "value": "t1" }]);
    let served = with_letters([letter_with(1, "payload", &*text), letter_with(2, "headers", headers)]).await;
    let preview = transform(&served, "cat", "").await.done();
    assert!(preview.len() < 5_000 && !preview.contains('\u{1b}'), "{}", preview.len());
    // The command fills the pipe of its errors before it reads.
    transform(&served, "head -c 200000 /dev/zero >&2; cat; echo", "--apply").await.done();
    let records = served.records(STREAM).await;
    assert_eq!(fields(&records, "payload"), [&format!("{text}\n"), "2\n"]);
    assert!(records[1]["headers"]["trace"] == "t1" && records[1]["partition_key"] == "k", "{}", records[1]);
    assert!(!served.home.join("hit").exists());
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_passes_only_a_few_payloads_to_the_command() {
    let served = with_letters((1..=20).map(|number| letter(number, "k", "late"))).await;
    let objects = transform(&served, "tee -a seen", "--json").await.json();
    assert_eq!(fs::read_to_string(served.home.join("seen")).unwrap(), "12345");
    assert_eq!(fields(&objects[..5], "after"), ["1", "2", "3", "4", "5"]);
    assert_eq!(fields(&objects[5..], "pending"), [20]);
}

#[tokio::test(flavor = "multi_thread")]
async fn dismissing_the_letter_of_one_consumer_leaves_that_of_another() {
    let letters = [letter(1, "k", "late"), letter(1, "k", "late"), letter_with(1, "consumer", "audit")];
    let served = with_letters(letters).await;
    served.run("redrive dead --state s --dismiss --apply --given-up-by billing").await.done();
    served.run("redrive dead --state s --check --given-up-by billing").await.done();
    served.run("redrive dead --state s --check").await.failed(4);
    served.run("redrive dead --state s --dismiss --apply").await.done();
    served.run("redrive dead --state s --check").await.done();

    served.write("s", "");
    served.run("redrive dead --state s --dismiss --apply").await.done();
    served.run("redrive dead --state s --check").await.done();
    assert_eq!(payloads(&served.kinesis, STREAM).await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dismissal_leaves_other_and_later_letters_of_its_record_pending() {
    let served = with_letters([letter(1, "k", "no such customer"), letter(1, "k", "timed out")]).await;
    served.run("redrive dead --state s --dismiss --apply --reason customer").await.done();
    served.run("redrive dead --state s --check").await.failed(4);
    served.run("redrive dead --state s --dismiss --apply").await.done();
    served.run("redrive dead --state s --check").await.done();
    served.kinesis.put("dead", "k", letter(1, "k", "timed out")).await;
    served.run("redrive dead --state s --apply").await.done();
    assert_eq!(payloads(&served.kinesis, STREAM).await, "1");
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_is_given_up_leaves_no_process_behind() {
    let served = with_letters([letter(1, "k", "late")]).await;
    transform(&served, "sleep 100 & echo $! > child; yes", "--apply").await.failed(5);
    let status = format!("/proc/{}/status", fs::read_to_string(served.home.join("child")).unwrap().trim());
    let ended = async {
        while fs::read_to_string(&status).is_ok_and(|status| !status.contains("zombie")) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(20), ended).await.expect("the process is killed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_passes_only_if_it_has_understood_every_letter() {
    let served = Served::start("dead:1").await;
    served.run("redrive dead --check").await.done();
    served.kinesis.put("dead", "k", r#"{"format":"kinesis-dead-letter/99"}"#).await;
    served.run("redrive dead --check").await.failed(5);
    for options in ["--apply", "--dismiss", "-n 0"] {
        served.run(&format!("redrive dead --check {options}")).await.failed(2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_state_file_nothing_is_applied_unasked() {
    let served = with_letters([letter(1, "k", "late")]).await;
    for options in ["", "--dismiss", "--state other"] {
        let said = served.feed(&format!("redrive dead --apply {options}"), b"y\n").await.failed(3);
        assert!(said.contains("no earlier run is known") && said.contains("--first-run"), "{said}");
    }
    assert!(!served.home.join(".local").exists() && !served.home.join("other").exists());
    assert_eq!(payloads(&served.kinesis, STREAM).await, "");
    for options in ["--first-run", "", "--first-run"] {
        served.run(&format!("redrive dead --apply {options}")).await.done();
        assert_eq!(payloads(&served.kinesis, STREAM).await, "1");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn on_a_terminal_the_first_run_is_confirmed() {
    let served = with_letters([letter(1, "k", "late")]).await;
    let line = concat!("'", env!("CARGO_BIN_EXE_kinesis-stream"), "' redrive dead --apply");
    for (answer, code, published) in [("\n", 3, ""), ("no\n", 3, ""), ("y\n", 0, "1")] {
        let mut script = served.in_shell(Command::new("script"));
        script.args(["--quiet", "--return", "--command", line, "/dev/null"]);
        let ended = finish(&mut script, answer.as_bytes()).await;
        assert!(ended.code == code && ended.out.contains("[y/N]"), "{ended:?}");
        assert_eq!(payloads(&served.kinesis, STREAM).await, published);
    }
}
