"""cloudformation_test.py PAGER TOOL: deploys the template on moto, and compares the programs' calls with its policies.

PAGER is the README's consumer, and TOOL is `kinesis-stream`. `.ci/run template` builds both, and runs this test.
"""

import json
import logging
import re
import shlex
import subprocess
import sys
import tempfile
import threading
import time
import unittest
from collections import defaultdict
from pathlib import Path

import boto3
from botocore.config import Config
from cfnlint.decode import cfn_yaml
from moto.kinesis.models import KinesisBackend, Stream
from moto.kinesis.utils import decompose_shard_iterator
from moto.moto_api._internal.models import moto_api_backend
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from werkzeug.serving import make_server
from werkzeug.test import Client
from werkzeug.wrappers import Request

ROOT = Path(__file__).resolve().parent.parent
PAGER, TOOL = sys.argv[1:3]
REGION = "us-east-1"
ACCOUNT = "123456789012"


def arn(service, resource):
    return f"arn:aws:{service}:{REGION}:{ACCOUNT}:{resource}"


def resource_of(parameters):
    """The ARN by which IAM authorizes a call."""
    if "TableName" in parameters:
        return arn("dynamodb", "table/" + parameters["TableName"])
    if "ShardIterator" in parameters:
        return arn("kinesis", "stream/" + decompose_shard_iterator(parameters["ShardIterator"])[0])
    return parameters.get("StreamARN") or arn("kinesis", "stream/" + parameters.get("StreamName", "*"))


def grants(policy):
    """The pairs of action and resource that a policy allows. A wildcard matches no call."""
    statements = policy["Statement"]
    assert all(set(it) == {"Effect", "Action", "Resource"} and it["Effect"] == "Allow" for it in statements)
    return {(action, statement["Resource"]) for statement in statements for action in statement["Action"]}


def deploy_command(page):
    (command,) = re.findall(r"^aws cloudformation deploy .*", (ROOT / page).read_text(), re.MULTILINE)
    return shlex.split(command)


def eventually(what, condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain until {what}"
        time.sleep(0.2)


def close_split_shards():
    """Makes a split shard end as on Kinesis. moto goes on writing to it, and never ends its iterators."""
    read = KinesisBackend.get_records

    def get_records(backend, stream_arn, iterator, limit):
        following, records, lag = read(backend, stream_arn, iterator, limit)
        stream, shard, _ = decompose_shard_iterator(iterator)
        has_ended = not records and not backend.streams[stream].get_shard(shard).is_open
        return None if has_ended else following, records, lag

    KinesisBackend.get_records = get_records
    Stream.get_shard_for_key = lambda stream, *_: next(shard for shard in stream.shards.values() if shard.is_open)


class Account:
    """moto on a free port of the loopback interface. It notes the action and resource of each call, by access key."""

    def __init__(self):
        moto_api_backend.reset()
        self.calls = defaultdict(set)
        self.moto = Client(DomainDispatcherApplication(create_backend_app))
        # One call at a time: with threads, moto's conditional writes are not atomic.
        self.server = make_server("127.0.0.1", 0, self.serve, threaded=False)
        self.endpoint = f"http://127.0.0.1:{self.server.port}"
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    @Request.application
    def serve(self, request):
        key, service = re.search(r"Credential=(\w+)/\d+/[\w-]+/(\w+)/", request.headers["Authorization"]).groups()
        if key != "admin":
            operation = request.headers.get("X-Amz-Target", "unknown").split(".")[-1]
            parameters = request.get_json(force=True, silent=True) or {}
            self.calls[key].add((f"{service}:{operation}", resource_of(parameters)))
        headers = list(request.headers)
        return self.moto.post(request.path, base_url=self.endpoint, headers=headers, data=request.get_data())

    def environment(self, key):
        """The whole environment of a program, which leads to this server alone."""
        return {
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_REGION": REGION,
            "AWS_DEFAULT_REGION": REGION,
            "AWS_ACCESS_KEY_ID": key,
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_CONFIG_FILE": "/dev/null",
            "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
            "AWS_EC2_METADATA_DISABLED": "true",
            "CBOR_ENABLED": "false",
            "NO_COLOR": "1",
        }

    def client(self, service):
        session = boto3.Session("admin", "test", region_name=REGION)
        return session.client(service, endpoint_url=self.endpoint, config=Config(proxies={}))

    def deploy(self, *options):
        """Runs the documented command, and returns the policies of the consumer and the producer."""
        command = [sys.executable, "-m", "awscli", *deploy_command("ops/README.md")[1:], *options]
        subprocess.run(command, cwd=ROOT, env=self.environment("admin"), check=True, timeout=300)
        return self.policy("ConsumerPolicy"), self.policy("ProducerPolicy")

    def policy(self, name):
        # moto has no outputs for a stack that a change set has created.
        iam = self.client("iam")
        (policy,) = [it for it in iam.list_policies(Scope="Local")["Policies"] if name in it["PolicyName"]]
        return iam.get_policy_version(PolicyArn=policy["Arn"], VersionId="v1")["PolicyVersion"]["Document"]

    def publish(self, line):
        command = [TOOL, "put", "--stream", "quakes"]
        subprocess.run(command, input=line, text=True, env=self.environment("producer"), check=True, timeout=60)


class Texts(unittest.TestCase):
    def test_the_readme_gives_the_tested_command(self):
        self.assertEqual(deploy_command("README.md"), deploy_command("ops/README.md"))

    def test_both_streams_are_encrypted(self):
        resources = cfn_yaml.load(ROOT / "ops/cloudformation.yml")["Resources"].values()
        streams = [resource["Properties"] for resource in resources if resource["Type"] == "AWS::Kinesis::Stream"]
        self.assertEqual([stream["StreamEncryption"]["EncryptionType"] for stream in streams], ["KMS", "KMS"])

    def test_a_rollback_does_not_try_to_delete_the_protected_table(self):
        table = cfn_yaml.load(ROOT / "ops/cloudformation.yml")["Resources"]["LeaseTable"]
        self.assertEqual(table["DeletionPolicy"], "Retain")

    def test_the_command_for_the_alarms_names_parameters_of_their_template(self):
        (names,) = re.findall(r"--parameter-overrides (.*)", (ROOT / "docs/monitoring.md").read_text())
        for name in names.split():
            self.assertIn(name.split("=")[0], cfn_yaml.load(ROOT / "ops/cloudwatch.yml")["Parameters"])

    def test_the_dashboard_is_json(self):
        dashboard = cfn_yaml.load(ROOT / "ops/cloudwatch.yml")["Resources"]["Dashboard"]
        body, _ = dashboard["Properties"]["DashboardBody"]["Fn::Sub"]
        self.assertEqual({widget["type"] for widget in json.loads(body)["widgets"]}, {"metric"})


class Deployments(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.account = Account()
        self.addCleanup(self.account.server.shutdown)
        self.kinesis = self.account.client("kinesis")

    def test_the_manual_shows_the_policy_of_the_consumer(self):
        consumer, _ = self.account.deploy()
        shown = re.search(r"```json\n(.*?)```", (ROOT / "docs/permissions.md").read_text(), re.DOTALL)[1]
        self.assertEqual(json.loads(shown.replace("REGION", REGION).replace("ACCOUNT", ACCOUNT)), consumer)

    def is_table_protected(self):
        table = self.account.client("dynamodb").describe_table(TableName="leases")["Table"]
        return table.get("DeletionProtectionEnabled", False)

    def test_the_lease_table_is_protected(self):
        self.account.deploy()
        self.assertTrue(self.is_table_protected())

    def test_the_protection_can_be_declined(self):
        self.account.deploy("--parameter-overrides", "ProtectLeaseTable=false")
        self.assertFalse(self.is_table_protected())

    def test_the_policies_name_an_existing_stream_and_the_chosen_names(self):
        self.kinesis.create_stream(StreamName="tides", ShardCount=3)
        names = ["StreamName=tides", "DeadLetterStreamName=tides-dead", "LeaseTableName=tide-leases"]
        consumer, producer = self.account.deploy("--parameter-overrides", "CreateStream=false", *names)
        self.assertEqual(self.kinesis.list_streams()["StreamNames"], ["tides", "tides-dead"])
        self.assertEqual(len(self.kinesis.list_shards(StreamName="tides")["Shards"]), 3)
        tides = arn("kinesis", "stream/tides")
        resources = {tides, arn("kinesis", "stream/tides-dead"), arn("dynamodb", "table/tide-leases")}
        self.assertEqual({resource for _, resource in grants(consumer)}, resources)
        self.assertEqual({resource for _, resource in grants(producer)}, {tides})

    def test_a_new_stack_uses_the_streams_and_the_checkpoints_that_an_earlier_one_has_left(self):
        for stream in ["quakes", "quakes-dead"]:
            self.kinesis.create_stream(StreamName=stream, ShardCount=1)
        dynamodb = self.account.client("dynamodb")
        dynamodb.create_table(
            TableName="leases",
            BillingMode="PAY_PER_REQUEST",
            KeySchema=[{"AttributeName": "leaseKey", "KeyType": "HASH"}],
            AttributeDefinitions=[{"AttributeName": "leaseKey", "AttributeType": "S"}],
        )
        dynamodb.put_item(TableName="leases", Item={"leaseKey": {"S": "kept"}})
        (options,) = re.findall(r"`(--parameter-overrides CreateStream=.*?)`", (ROOT / "ops/README.md").read_text())
        consumer, _ = self.account.deploy(*options.split())
        self.assertIn(("dynamodb:Scan", arn("dynamodb", "table/leases")), grants(consumer))
        self.assertEqual(dynamodb.scan(TableName="leases")["Count"], 1)

    def test_the_policies_allow_every_call_of_the_programs(self):
        consumer, producer = self.account.deploy()
        with tempfile.NamedTemporaryFile() as file:
            output = Path(file.name).read_text
            with subprocess.Popen([PAGER], env=self.account.environment("consumer"), stdout=file, stderr=file) as pager:
                try:
                    self.exercise(pager, output)
                finally:
                    pager.kill()
                    print(output())
        self.operate()
        calls = self.account.calls
        operator = self.account.policy("OperatorPolicy")
        self.assertEqual(calls["operator"] - grants(operator), set(), "the operator's policy lacks these")
        self.assertEqual(calls["consumer"] - grants(consumer), set(), "the consumer's policy lacks these")
        self.assertEqual(calls["producer"] - grants(producer), set(), "the producer's policy lacks these")
        # GetItem reads a row whose counter is not cached, and DeleteItem removes the row of a shard that has expired.
        unused = {action for action, _ in grants(consumer) - calls["consumer"]}
        self.assertEqual(unused, {"dynamodb:GetItem", "dynamodb:DeleteItem"})

    def operate(self):
        """Redrives the dead letter, looks at the stream and its consumer, and resets that."""
        with tempfile.TemporaryDirectory() as home:
            environment = self.account.environment("operator") | {"HOME": home, "KINESIS_STREAM_TABLE": "leases"}

            def run(command):
                return subprocess.check_output([TOOL, *command.split()], env=environment, text=True, timeout=60)

            # moto copies the records of a split shard into a child, so the malformed one has two letters.
            self.assertIn("Published 2 records", run("redrive quakes-dead --apply --first-run"))
            self.assertIn("malformed", run("tail quakes-dead --from horizon --no-follow"))
            for command in ["shards", "leases", "lag", "reset --consumer pager --to horizon --apply"]:
                run(f"{command} --stream quakes")

    def exercise(self, pager, output):
        """Leads the consumer through a start, a dead letter, a split and a close."""
        eventually("the consumer reads", lambda: "opened the shard" in output())
        self.account.publish('{"place": "Anchorage"}\n')
        eventually("the record is handled", lambda: "Anchorage" in output())

        self.account.publish("malformed\n")
        shard = "shardId-000000000000"
        oldest = {"ShardId": shard, "ShardIteratorType": "TRIM_HORIZON"}
        letters = self.kinesis.get_shard_iterator(StreamName="quakes-dead", **oldest)["ShardIterator"]
        eventually("a dead letter comes", lambda: self.kinesis.get_records(ShardIterator=letters)["Records"])

        self.kinesis.split_shard(StreamName="quakes", ShardToSplit=shard, NewStartingHashKey=str(2**127))
        eventually("both children are read", lambda: output().count("opened the shard") == 3)
        self.account.publish('{"place": "Valdez"}\n')
        eventually("the record of a child is handled", lambda: "Valdez" in output())

        pager.terminate()
        self.assertEqual(pager.wait(60), 0)
        rows = self.account.client("dynamodb").scan(TableName="leases")["Items"]
        self.assertEqual([row.get("leaseOwner") for row in rows], [None] * 3)


if __name__ == "__main__":
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    close_split_shards()
    unittest.main(argv=[sys.argv[0], *sys.argv[3:]], buffer=True)
