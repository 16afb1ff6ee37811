"""Published programs that are built on Kafka clients, configured with only an address and credentials."""

import collections
import contextlib
import json
import os
import pathlib
import sys

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions
from confluent_kafka.admin import AdminClient

from support.bridged import in_region
from support.cluster import WAIT_S, Cluster, granting
from support.kafka_clients import result, take, values
from support.processes import ROOT, end, start
from support.secured import PUBLISH
from support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.install]

CHANGELOG = "changelog__counter--clicks--default"
CLICKS = 600


@contextlib.contextmanager
def running(command, log, **environment):
    process = start(command, log, env=os.environ | environment)
    try:
        yield process
    except AssertionError as error:
        raise AssertionError(log.read_text()[-3000:]) from error
    finally:
        process.terminate()
        process.wait(WAIT_S)
        end(process)


def test_quix_streams_counts_across_broker_kills_and_the_loss_of_its_state(tmp_path):
    expected = collections.Counter()

    def counter(state):
        command = [sys.executable, pathlib.Path(__file__).with_name("quix_counter.py"), tmp_path / state]
        return running(command, tmp_path / f"{state}.log", KAFKA=login, PYTHONPATH=str(ROOT / "target/quix"))

    def click():
        keys = [f"user-{number * number % 23}" for number in range(CLICKS)]
        expected.update(keys)
        cluster.produce("clicks", [{"key": key, "value": "{}"} for key in keys], {"enable.idempotence": True})

    def until_counted():
        totals = {}

        def is_counted():
            for message in consumer.consume(1000, 0.1):
                if not message.error():
                    totals[message.key().decode()] = json.loads(message.value())["total"]
            return totals == expected

        with cluster.consumer(f"check-{expected.total()}") as consumer:
            consumer.subscribe(["totals"])
            until("the totals are right", is_counted, 2 * WAIT_S)

    def is_committed():
        admin = AdminClient(cluster.config())
        offsets = result(admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions("counter")]))
        with cluster.consumer("unused") as consumer:
            ends = [own.offset == consumer.get_watermark_offsets(own)[1] for own in offsets.topic_partitions]
        return ends == [True] * 3

    def is_balanced():
        shards = cluster.get("/v1/shard-assignments")["items"]
        counts = [sum(own["leader"] == name for own in shards) for name in cluster.nodes]
        return max(counts) - min(counts) <= 1 and not any(own.get("successor") for own in shards)

    with Cluster(tmp_path, brokers=3, kafka=True, small=True, ctrl_flags=["--kafka-admin"]) as cluster:
        login = json.dumps(cluster.config())
        cluster.topic(3, "clicks")
        # Quix Streams would create it with one replica.
        cluster.topic(1, "totals")
        for state, node in cluster.nodes.items():
            with counter(f"state-{state}"):
                click()
                until_counted()
                until("the application has committed", is_committed, WAIT_S)
                node.kill()
                click()
                until_counted()
                node.spawn().wait()
            # Quix Streams exits if a leader changes while it looks up the end of its changelog.
            until("the restarted broker leads again", is_balanced, WAIT_S)
            # The next run restores its state from a changelog that has been compacted.
            cluster.run("stream", "set", CHANGELOG, "--compact-max-lag=100ms")
            until("the changelog is compacted", lambda: len(cluster.records(CHANGELOG).splitlines()) == len(expected))
        assert cluster.json("stream", "show", CHANGELOG)["cleanup"]["policy"] == "compact"


def test_rsyslog_ships_a_file_with_a_service_key(tmp_path):
    root, lines = ROOT / "target/rsyslog", [f"line {number}" for number in range(100)]
    (libraries,) = root.glob("usr/lib/*-linux-gnu")
    (tmp_path / "app.log").write_text("".join(f"{line}\n" for line in lines))
    with in_region(tmp_path, "eu") as region:
        topic, key = region.stream(), region.out("key", "create", "shipper", *granting(PUBLISH))
        login = json.dumps([f"{name}={value}" for name, value in region.config({"sasl.password": key}).items()])
        address = region.brokers[0].ready["kafka_addr"]
        (tmp_path / "rsyslog.conf").write_text(f"""
            global(workDirectory="{tmp_path}")
            module(load="imfile")
            module(load="omkafka")
            template(name="bare" type="string" string="%msg%")
            input(type="imfile" file="{tmp_path}/app.log" tag="app" ruleset="ship")
            ruleset(name="ship") {{
                action(type="omkafka" broker="{address}" topic="{topic}" template="bare" confParam={login})
            }}
        """)
        command = [root / "usr/sbin/rsyslogd", "-n", "-iNONE", f"-f{tmp_path}/rsyslog.conf", f"-M{libraries}/rsyslog"]
        with running(command, tmp_path / "rsyslog.log", LD_LIBRARY_PATH=str(libraries)), region.consumer("g") as reader:
            reader.subscribe([topic])
            assert values(take(reader, 1 + len(lines)))[1:] == [line.encode() for line in lines]
