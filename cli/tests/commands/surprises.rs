//! What a new user types, and each pair of a command and a global option.

use std::net::TcpListener;

use kinesis_stream_seeds::{sampled, scaled};
use serde_json::json;

use super::{redrive::letter, served::Served, *};

const SHARD: &str = "shardId-000000000000";

#[tokio::test(flavor = "multi_thread")]
async fn each_global_option_has_an_effect_or_is_not_offered_and_is_named_as_ignored() {
    let served = Served::start("orders:1 dead:1 --table leases").await;
    served.lease("default", STREAM, "one").await;
    served.lease("billing", STREAM, "two").await;
    served.kinesis.put(STREAM, "k", "text").await;
    served.kinesis.put("dead", "k", letter(1, "k", "late")).await;
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let postgres = format!("--postgres postgres://user@{closed}/db");
    let options = [
        "--stream bad/name",
        "--consumer other",
        "--table nothing",
        &postgres,
        "--kcl",
        "--kcl-stream 1:orders:1",
        "--region \"bad\nregion\"",
        "--profile nothing",
        "--endpoint http://",
        "--dynamodb-endpoint http://",
        "--json",
    ];
    let commands = [
        ("streams", STREAM),
        ("keys --of k", STREAM),
        ("leases --watch 1ms", STREAM),
        ("lag", STREAM),
        ("shards", STREAM),
        ("tail --from horizon -n 1", STREAM),
        ("reset --to horizon", STREAM),
        ("release 0", STREAM),
        ("put", STREAM),
        ("create --if-missing", STREAM),
        ("redrive", "dead"),
        ("completions bash", STREAM),
    ];
    for (index, (command, stream)) in commands.into_iter().enumerate() {
        let outcome = async |option: &str| {
            let mut tool = served.command(&format!("{command} {option}"));
            let Ended { code, out, err } = finish(tool.env("KINESIS_STREAM_NAME", stream), b"").await;
            // `put` prints the time that it took.
            let out = out.split(" in ").next().unwrap().replace(|letter: char| letter.is_ascii_digit(), "");
            let (notes, err): (Vec<_>, Vec<_>) = err.lines().map(String::from).partition(|it| it.contains("ignores"));
            ((code, out, err), notes)
        };
        let (help, (plain, _)) = (served.run(&format!("{command} --help")).await.done(), outcome("").await);
        // Each command begins its sample at the next option, so that each option is played.
        for option in sampled(4, options.into_iter().skip(scaled(index % 4, 0))) {
            let name = option.split(' ').next().unwrap();
            let is_offered = help.lines().any(|line| line.split_whitespace().take(2).any(|word| word == name));
            let (changed, notes) = outcome(option).await;
            let is_noted = notes.iter().any(|note| note.contains(name));
            assert_eq!((changed != plain, is_noted), (is_offered, !is_offered), "{command} {option}: {changed:?}");
        }
    }
    let others = [("top", "--json", "--kcl"), ("serve", "--endpoint", "--table"), ("demo lag", "--table", "--json")];
    for (command, hidden, offered) in others {
        let help = served.run(&format!("{command} --help")).await.done();
        let offers = |name| help.lines().any(|line| line.trim_start().starts_with(name));
        assert_eq!([offers(hidden), offers(offered)], [false, true], "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_publishes_only_the_letters_of_the_consumer_that_is_named() {
    let served = Served::start("orders:1 dead:1").await;
    let letters = [letter(1, "k", "late"), letter(2, "k", "late").replace("billing", "other")];
    served.kinesis.put_all("dead", letters.map(|letter| ("k", letter))).await;
    served.run("redrive dead --consumer other --apply --first-run").await.done();
    let of_shell = finish(served.command("redrive dead --apply").env("KINESIS_STREAM_CONSUMER", "other"), b"").await;
    assert!(of_shell.code == 0 && of_shell.err.contains("--given-up-by"), "{of_shell:?}");
    assert_eq!(fields(&served.records(STREAM).await, "payload"), ["2"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_sums_up_reasons_with_ids_and_publishes_in_batches_in_the_order_of_each_key() {
    let (site, state) = (Site::new(1).await, std::env::temp_dir().join(kinesis_stream_testing::unique("redrive")));
    site.kinesis.create_stream("dead", 1).await;
    let key = |number: u32| format!("key {}", number % 500);
    let reason = |number: u32| format!("no customer c-{number:x}7 in \"{}\"", "x".repeat(number as usize % 30));
    site.kinesis.put_all("dead", (0..2_000).map(|n| (key(n), letter(n, &key(n), &reason(n))))).await;
    let command = format!("redrive dead --endpoint {} --state \"{}\"", site.kinesis.endpoint(), state.display());
    let summary = run(words(&command)).await.done();
    assert!(summary.lines().count() == 3 && summary.contains("2000  orders  no customer * in *"), "{summary}");

    site.kinesis.faults().clear();
    run(words(&format!("{command} --apply --first-run"))).await.done();
    std::fs::remove_file(state).unwrap();
    let calls = [Op::PutRecord, Op::PutRecords].map(|op| site.kinesis.faults().calls(op).len());
    assert!(calls[0] == 0 && calls[1] <= 200, "{calls:?}");
    let mut records = site.kinesis.records(STREAM, SHARD).await;
    records.sort_by_key(|record| record.key[4..].parse::<u32>().unwrap());
    let numbers: Vec<u32> =
        records.iter().map(|record| str::from_utf8(&record.data).unwrap().parse().unwrap()).collect();
    assert_eq!(numbers, (0..500).flat_map(|key| (key..2_000).step_by(500)).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn put_advises_the_option_for_a_stream_that_is_given_as_a_file() {
    let served = Served::start("orders:1").await;
    served.write("file", "text\n");
    let without_variable = finish(served.command("put orders file").env_remove("KINESIS_STREAM_NAME"), b"").await;
    for ended in [served.run("put orders file").await, without_variable] {
        assert!(ended.failed(2).ends_with("If that is the stream, put -s before orders\n"));
    }
    assert!(!served.run("put -s orders nofile").await.failed(2).contains("-s"));
}

#[tokio::test(flavor = "multi_thread")]
async fn put_takes_dead_letters_for_lines_and_names_a_guess_that_fails() {
    let served = Served::start("orders:1").await;
    let mut saved: Value = serde_json::from_str(&letter(1, "k", "late")).unwrap();
    (saved["arrived_at"], saved["headers"]) = (json!("2026-01-01T00:00:00Z"), json!([]));
    served.feed("put", saved.to_string().as_bytes()).await.done();
    let records = served.records(STREAM).await;
    assert_eq!(fields(&records, "payload"), [&json!(saved.to_string())]);
    for (input, guess) in [(format!("{}\ntext\n", records[0]), "records"), ("[\n{},\nx\n]".to_owned(), "json")] {
        let said = served.feed("put", input.as_bytes()).await.failed(5);
        assert!(said.contains(&format!("taken for --format {guess}")) && said.contains("--format lines"), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn put_gives_csv_types_on_request_and_keeps_ids_as_text() {
    let served = Served::start("orders:1").await;
    let table = b"id,zip,sum,big,ok,note,code\n007,53111,-1.50,1234567890123456,TRUE,,12E5\n";
    for options in ["", "--typed --text-column zip"] {
        served.feed(&format!("put --format csv {options}"), table).await.done();
    }
    let expected = [
        r#"{"id":"007","zip":"53111","sum":"-1.50","big":"1234567890123456","ok":"TRUE","note":"","code":"12E5"}"#,
        r#"{"id":"007","zip":"53111","sum":-1.50,"big":"1234567890123456","ok":true,"note":null,"code":"12E5"}"#,
    ];
    assert_eq!(fields(&served.records(STREAM).await, "payload"), expected);
    let mixed = served.feed("put --format csv --typed", b"id\n12\n007\n").await;
    assert!(mixed.code == 0 && mixed.err.contains("column \"id\" as text"), "{mixed:?}");
    assert!(served.feed("put --typed", table).await.failed(2).contains("--format csv"));
    let misspelt = served.feed("put --format csv --typed --text-column zap", table).await;
    assert!(misspelt.failed(5).contains("no column \"zap\" for --text-column"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_only_looks_takes_the_only_consumer_and_says_so() {
    let served = Served::start("orders:1 --table leases").await;
    served.lease("billing", STREAM, "one").await;
    served.lease("mail", "elsewhere", "two").await;
    let lag = served.run("lag").await;
    assert!(lag.out.contains("one") && lag.err.contains("showing billing, the only consumer"), "{lag:?}");
    assert!(!served.run("lag --consumer default").await.out.contains("one"));
    served.run("reset --to horizon --apply").await.failed(3);
    #[cfg(target_os = "linux")]
    served.on_terminal(120, "top", |screen| screen.contains("billing") && screen.contains("one")).await;
    served.lease("audit", STREAM, "three").await;
    assert!(served.run("lag").await.err.contains("--consumer audit --stream orders"));
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn tail_says_on_a_terminal_what_it_waits_for() {
    let served = Served::start("orders:1").await;
    let says = |screen: &str| screen.contains("waiting for the next 2 records") && screen.contains("--from horizon");
    served.on_terminal(200, "tail -n 2", says).await;
}

#[tokio::test]
async fn the_tip_for_an_unknown_command_fits_and_changes_no_data() {
    let table = [("ls", Some("streams")), ("describe", Some("shards")), ("lagg", Some("lag")), ("cat", Some("tail"))];
    for (typed, tip) in table.into_iter().chain(["delete", "rest", "remove", "pu", "releas"].map(|it| (it, None))) {
        let said = run([typed.to_owned()]).await.failed(2);
        let tips: Vec<_> = said.lines().filter(|line| line.contains("tip:")).collect();
        assert_eq!(tips.len(), tip.iter().len(), "{typed}: {said}");
        assert!(tip.is_none_or(|tip| tips[0].ends_with(&format!(": '{tip}'"))), "{typed}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_in_the_future_is_a_wrong_option_that_is_shown_as_typed() {
    let served = Served::start("orders:1 --table leases").await;
    for start in ["reset --to", "tail --from", "tail --shard 0 --from", "keys --from", "redrive --from"] {
        let said = served.run(&format!("{start} 2999-01-01")).await.failed(2);
        let option = start.rsplit(' ').next().unwrap();
        assert!(said.contains(&format!("{option} 2999-01-01 is in the future")), "{start}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_option_that_another_makes_void_is_named_and_refused_where_it_means_other_leases() {
    let served = Served::start("orders:1 --table leases").await;
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let (postgres, dynamodb) = (format!("postgres://user@{closed}/db"), format!("--dynamodb-endpoint http://{closed}"));
    let with = async |variable: &str, value: &str, command: &str| {
        finish(served.command(command).env(format!("KINESIS_STREAM_{variable}"), value), b"").await
    };
    for command in ["reset --to horizon --apply --force", "release 0 --apply --force"] {
        for kcl in ["--kcl", "--kcl-stream 000000000000:orders:1"] {
            let said = served.run(&format!("{command} {kcl} --consumer other")).await.failed(2);
            assert!(said.contains("--consumer has no effect"), "{said}");
        }
        let said = with("POSTGRES", &postgres, &format!("{command} {dynamodb}")).await.failed(2);
        assert!(said.contains("--dynamodb-endpoint has no effect"), "{said}");
    }
    assert_eq!(fields(&served.run("leases --kcl --watch 0s --json").await.json(), "state"), ["unread"]);
    with("CONSUMER", "other", "reset --kcl --to horizon").await.done();

    let table = [
        (served.run("lag --kcl --consumer other").await, "--consumer"),
        (served.run(&format!("release 0 --postgres {postgres} {dynamodb}")).await, "--dynamodb-endpoint"),
        (with("TABLE", "", &format!("streams --postgres {postgres}")).await, "--postgres"),
        (with("TABLE", "", &format!("streams {dynamodb}")).await, "--dynamodb-endpoint"),
    ];
    for (ended, option) in table {
        assert!(ended.code != 2 && ended.err.contains(&format!("ignores {option}, because")), "{ended:?}");
    }
    // The port is in use, so `serve` ends after its notes.
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    for (operand, is_noted) in [("aa", true), ("", false)] {
        let serve = format!("serve {operand} -s bb --port {}", taken.local_addr().unwrap().port());
        assert_eq!(served.run(&serve).await.failed(1).contains("ignores --stream"), is_noted, "{serve}");
    }
    #[cfg(target_os = "linux")]
    {
        served.on_terminal(120, "top --kcl --consumer other", |screen| screen.contains("consumer leases")).await;
        served.on_terminal(120, "demo shards quakes", |screen| screen.contains("ignores quakes")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_variable_is_unset_unless_it_is_an_endpoint() {
    let served = Served::start("orders:1 dead:1 --table leases").await;
    served.kinesis.put("dead", "k", letter(1, "k", "late")).await;
    let without = async |variable: &str, command: &str| {
        finish(served.command(command).env(format!("KINESIS_STREAM_{variable}"), ""), b"").await
    };
    assert!(without("CONSUMER", "redrive dead").await.done().contains("To publish 1 record"));
    assert!(without("NAME", "shards").await.failed(2).contains("--stream NAME is missing"));
    without("POSTGRES", "lag").await.done();
    for variable in ["ENDPOINT", "DYNAMODB_ENDPOINT"] {
        assert!(without(variable, "lag").await.failed(1).contains("an endpoint is empty"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_names_the_consumers_that_have_letters() {
    let served = Served::start("orders:1 dead:1").await;
    let letters = [letter(1, "k", "late"), letter(2, "k", "late").replace("billing", "audit")];
    served.kinesis.put_all("dead", letters.map(|letter| ("k", letter))).await;
    for option in ["--consumer", "--given-up-by"] {
        let ended = served.run(&format!("redrive dead {option} nobody")).await;
        assert_eq!(ended.err, "note: no letter is from nobody. These consumers have letters: audit, billing\n");
    }
    served.run("redrive dead --consumer audit --reason other").await.done();
}

#[tokio::test(flavor = "multi_thread")]
async fn release_says_that_its_operand_was_read_as_a_shard() {
    let served = Served::start("orders:1 --table leases").await;
    let without_variable = finish(served.command("release quakes").env_remove("KINESIS_STREAM_NAME"), b"").await;
    for ended in [served.run("release quakes").await, without_variable] {
        assert!(ended.failed(2).contains("quakes was read as a shard"));
    }
    for command in ["release 7", "release -s orders quakes"] {
        assert!(!served.run(command).await.failed(2).contains("was read as"), "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn put_keeps_csv_values_in_quotes_as_text() {
    let served = Served::start("orders:1").await;
    let table = b"a,b,c,d,e\r\n\"12\",\"\", \"NULL\" ,12,\r\n\r\n,,,,\r\n\"x,\"\"\ny\",,NULL,1,\"true\"";
    served.feed("put --format csv --typed --key k", table).await.done();
    let expected =
        [r#"{"a":"12","b":"","c":"NULL","d":12,"e":null}"#, r#"{"a":"x,\"\ny","b":null,"c":null,"d":1,"e":"true"}"#];
    assert_eq!(fields(&served.records(STREAM).await, "payload"), expected);
    let all = served.feed("put --format csv --typed", b"a,b\n\"1\",\"x\"\n\"2\",\"y\"\n").await;
    assert_eq!((all.code, all.err.matches("all its values in quotes").count()), (0, 1), "{all:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_endpoint_is_called_in_the_region_of_the_environment() {
    let served = Served::start("orders:1").await;
    let region = async |variable: Option<&str>, options: &str| {
        // The refusal of an ARN names the region that the tool would have called.
        let mut command =
            served.command(&format!("shards -s arn:aws:kinesis:sa-east-1:000000000000:stream/a {options}"));
        command.env_remove("AWS_REGION").env_remove("AWS_DEFAULT_REGION").envs(variable.map(|it| ("AWS_REGION", it)));
        let said = finish(&mut command, b"").await.failed(2);
        said.split_once("is not in ").unwrap().1.split_once(':').unwrap().0.to_owned()
    };
    assert_eq!(region(None, "").await, "us-east-1");
    assert_eq!(region(Some("eu-west-1"), "").await, "eu-west-1");
    std::fs::create_dir(served.home.join(".aws")).unwrap();
    served.write(".aws/config", "[default]\nregion = eu-north-1\n");
    assert_eq!(region(None, "").await, "eu-north-1");
    assert_eq!(region(Some("eu-west-1"), "").await, "eu-west-1");
    assert_eq!(region(Some("eu-west-1"), "--region us-west-2").await, "us-west-2");
}
