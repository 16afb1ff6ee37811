"""Kafka's Java client, with a broker that keeps its default intervals. The cases are in java/Scenarios.java."""

import pathlib
import subprocess

import pytest

from support.dev import default_dev  # noqa: F401
from support.needs import find_tool, missing
from support.processes import ROOT

pytestmark = pytest.mark.long

JARS = ROOT / "target/kafka-java"
SCENARIOS = [
    "produceAndConsume",
    "groupMembersShareThePartitions",
    "staticLeaderSeesNewPartitionsAfterItsRestart",
    "adminClient",
    "everyTopicConfigIsKnown",
    "onlyInvalidRecordsAreReportedAsInvalid",
    "producerContinuesAfterARecordThatIsTooLarge",
    "batchOfManyRecords",
    "highestZstdLevel",
    "codecOfTheTopic",
    "appendTime",
    "transactionsAreRefused",
]


@pytest.fixture(scope="module")
def command(default_dev, tmp_path_factory):  # noqa: F811
    if not any(JARS.glob("kafka-clients-*.jar")):
        missing("Kafka's Java client", "run `.ci/tools --long`")
    directory, source = tmp_path_factory.mktemp("java"), pathlib.Path(__file__).parent / "java/Scenarios.java"
    subprocess.run([find_tool("javac"), "-cp", f"{JARS}/*", "-d", directory, source], check=True)
    login = f'username="{default_dev.user}" password="{default_dev.token}"'
    properties = {
        "bootstrap.servers": default_dev.ready["kafka_addr"],
        "security.protocol": "SASL_SSL",
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": default_dev.ca_file,
        "sasl.mechanism": "PLAIN",
        "sasl.jaas.config": f"org.apache.kafka.common.security.plain.PlainLoginModule required {login};",
    }
    file = directory / "client.properties"
    file.write_text("".join(f"{name}={value}\n" for name, value in properties.items()))
    return [find_tool("java"), "-XX:TieredStopAtLevel=1", "-cp", f"{directory}:{JARS}/*", "Scenarios", file]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_java_client(command, scenario):
    done = subprocess.run([*command, scenario], capture_output=True, text=True, timeout=240)
    assert (done.returncode, done.stdout) == (0, "passed\n"), done.stderr
