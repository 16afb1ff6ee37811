"""The demo and a power cut on Debian's own kernels, under QEMU."""

import re

import pytest

from support.guest import Guest, aarch64, x86_64
from support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.guest, pytest.mark.deadline(3_000)]

DEMO = """
echo "host: $(uname -m) $(nproc) $(cat /sys/block/vda/queue/logical_block_size) $(grep -m1 KernelPage /proc/self/smaps)"
head -c 300000 /bin/felix >file
felix dev --demo --demo-file file --port 0 --data-dir one
"""
START = """
felix dev --port 0 --data-dir cluster --ready-file /tmp/ready >/tmp/log 2>&1 &
until [ -e /tmp/ready ]; do kill -0 $! || { cat /tmp/log; exit 1; }; sleep 0.1; done
export FELIX_DEV_FILE=/tmp/ready
"""
BATCH = 50
# Acknowledgements come from one command per batch. Deliveries of a steady stream continue up to the moment of the cut.
LOAD = f"""
felix stream create ledger --durable --shards 4
felix sub ledger --from earliest --show-offsets | awk '/steady/ {{ print "delivered", $0; fflush() }}' &
seq 1000000 | sed s/^/steady-/ | felix pub ledger --rate 200 --spread 2>/dev/null &
for batch in $(seq 1000); do
  seq {BATCH} | sed s/^/batch-$batch-/ | felix pub ledger --key $batch >/dev/null 2>&1
  echo "acknowledged $batch."
done
"""
READ = """
felix sub ledger --from earliest --until-end --show-offsets >/tmp/records
sed 's/^/stored /' /tmp/records
echo after | felix pub ledger
"""


def describe_host(output):
    return re.search(r"host: (\w+) (\d+) (\d+) KernelPageSize: +(\d+) kB", output).groups()


def test_both_demos_pass_on_the_default_cpu_model(tmp_path):
    three_brokers = "felix dev --demo --demo-file file --port 0 --data-dir three --nodes 3"
    output = Guest(x86_64(), tmp_path).run(DEMO + three_brokers)
    assert describe_host(output) == ("x86_64", "4", "4096", "4")
    assert "io_uring" not in output


def test_acknowledged_records_survive_a_power_cut(tmp_path):
    guest = Guest(x86_64(), tmp_path)
    with guest.running(START + LOAD) as qemu:

        def is_loaded():
            assert qemu.poll() is None, guest.output()[-4_000:]
            return "acknowledged 10." in guest.output() and guest.output().count("delivered") > 300

        until("the guest is under load", is_loaded, within=1_200)
    batches = re.findall(r"acknowledged (\d+)\.", guest.output())
    delivered = re.findall(r"delivered (\S+\s+steady-\d+)$", guest.output(), re.MULTILINE)
    assert len(delivered) > 250

    stored = re.findall(r"^stored (.*)$", guest.run(START + READ), re.MULTILINE)
    payloads = [record.split()[-1] for record in stored]
    assert len(set(payloads)) == len(payloads)
    assert {f"batch-{batch}-{index + 1}" for batch in batches for index in range(BATCH)} <= set(payloads)
    assert set(delivered) <= set(stored), "each delivered record is still at its offset"


def test_the_demo_passes_on_aarch64_with_16_kib_pages(tmp_path):
    output = Guest(aarch64(), tmp_path).run(DEMO)
    assert describe_host(output) == ("aarch64", "2", "4096", "16")
    assert "io_uring" not in output
