//! The short forms and the names that operators know from other tools.

use super::{served::Served, *};

#[tokio::test(flavor = "multi_thread")]
async fn a_command_without_other_operands_takes_the_stream_as_one() {
    // The variables name `other`, which has another number of shards.
    let served = Served::start("other:1 quakes:3 --table leases").await;
    served.kinesis.put("quakes", "k", "a").await;
    for command in ["shards", "leases --watch 0s", "lag", "reset --to horizon", "keys"] {
        for stream in ["quakes", "-s quakes", "quakes --stream quakes"] {
            assert_eq!(served.run(&format!("{command} {stream} --json")).await.json().len(), 3, "{command} {stream}");
        }
    }
    assert_eq!(served.run("tail quakes --from horizon --no-follow --raw").await.done(), "a\n");
    assert_eq!(served.run("-s quakes tail --from horizon --no-follow --raw").await.done(), "a\n");
    assert!(served.run("top quakes").await.failed(1).contains("needs a terminal"));
    for command in ["tail quakes -s other", "-s other tail quakes"] {
        assert!(served.run(command).await.failed(2).contains("quakes and --stream other are different"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_ends_after_so_many_records_or_at_a_position() {
    let served = Served::start("quakes:1").await;
    for payload in ["a", "b", "c"] {
        // So that no two arrive in the same millisecond.
        tokio::time::sleep(Duration::from_millis(5)).await;
        served.kinesis.put("quakes", "k", payload).await;
    }
    let second = served.records("quakes").await.remove(1);
    let [time, number] = ["arrived_at", "sequence_number"].map(|name| second[name].as_str().unwrap());
    let table = [
        ("--from horizon -n 2".to_owned(), "a\nb\n"),
        ("--from-beginning --max-messages 1".to_owned(), "a\n"),
        (format!("--from horizon --until {time}"), "a\n"),
        (format!("--until {time} --shard 0"), "a\n"),
        (format!("--until \"after 0:{number}\""), "a\nb\n"),
        (format!("--from {time} --until now"), "b\nc\n"),
        ("--from 1h --until 2999-01-01T00:00Z --no-follow".to_owned(), "a\nb\nc\n"),
    ];
    for (options, expected) in table {
        assert_eq!(served.run(&format!("tail --raw {options}")).await.done(), expected, "{options}");
    }
    for options in ["--from 1h --until 2h", "--from 1h --until 2h --shard 0", "--until horizon"] {
        assert!(served.run(&format!("tail {options}")).await.failed(2).contains("--from must be the earlier one"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_can_be_a_list() {
    let served = Served::start("quakes:3 --table leases").await;
    for shard in ["0", "1", "2"] {
        served.kinesis.put_to_shard("quakes", &format!("shardId-00000000000{shard}"), "k", shard).await;
    }
    let printed = served.run("tail --shard 0,2 --from horizon --no-follow --raw").await.done();
    assert!(printed == "0\n2\n" || printed == "2\n0\n", "{printed}");
    served.lease("default", "quakes", "worker").await;
    assert_eq!(fields(&served.run("release 0,1 --json").await.json(), "owner"), ["worker"]);
}

/// `position.rs` has the table of all forms.
#[tokio::test(flavor = "multi_thread")]
async fn positions_have_the_names_of_other_tools() {
    let served = Served::start("quakes:1 --table leases").await;
    served.kinesis.put("quakes", "k", "a").await;
    for position in ["earliest", "beginning", "OLDEST", "1h", "yesterday"] {
        let tail = served.run(&format!("tail --from {position} --no-follow --raw")).await;
        assert_eq!((tail.code, tail.out.as_str()), (0, "a\n"), "{position}: {tail:?}");
        assert_eq!(tail.err.contains("it is UTC"), position == "yesterday", "{tail:?}");
    }
    assert_eq!(fields(&served.run("reset --to earliest --json").await.json(), "to"), ["since 0 ms"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_says_why_it_has_nothing_to_print() {
    let served = Served::start("quakes:1").await;
    for command in ["tail --no-follow", "tail --no-follow --from latest --json"] {
        let tail = served.run(command).await;
        assert!(tail.code == 0 && tail.out.is_empty() && tail.err.contains("add --from horizon"), "{tail:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_profile_gives_its_region_and_its_credentials() {
    let served = Served::start("quakes:1").await;
    // The emulator takes an access key of twelve digits as the account.
    served.kinesis.account("111122223333").create_stream("theirs", 2).await;
    let keys = "aws_access_key_id = 111122223333\naws_secret_access_key = test";
    std::fs::create_dir(served.home.join(".aws")).unwrap();
    served.write(".aws/config", format!("[profile far]\nregion = eu-west-1\n[profile other]\n{keys}\n"));
    assert_eq!(served.run("shards theirs --profile other --json").await.json().len(), 2);
    served.run("shards theirs").await.failed(1);
    served.run("shards --profile far").await.done();

    let mut far = served.command("shards arn:aws:kinesis:us-east-1:000000000000:stream/quakes --profile far");
    let said = finish(far.env_remove("AWS_REGION").env_remove("AWS_DEFAULT_REGION"), b"").await.failed(2);
    assert!(said.contains("is not in eu-west-1"), "{said}");
    let said = served.run("shards --profile nope").await.failed(2);
    assert!(said.contains("there is no AWS profile nope; the AWS config files have far, other"), "{said}");
}
