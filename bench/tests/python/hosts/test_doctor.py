"""`felix doctor` on configurations and certificates. `test_hosts` runs it on imitated hosts."""

import os
import shutil
import subprocess
import tempfile

import pytest

from support.certificates import write_authority_and_leaf, write_peer_certificates
from support.cluster import Cluster
from support.doctors import checks, doctor, statuses
from support.processes import ROOT, program


def test_a_new_cluster_passes_before_and_after_its_first_start(tmp_path):
    with Cluster(tmp_path, instances=0) as cluster:
        config, files = f"--config={cluster.files}/broker.toml", sorted(cluster.files.rglob("*"))
        before = checks(config)
        assert "will join as broker-1" in before["identity"]["message"]
        assert sorted(cluster.files.rglob("*")) == files
        cluster.ctrl()
        cluster.broker()
        after = statuses(config)
        assert {after[name] for name in ["config", "tls_cert", "tls_name", "tls_chain", "peer_cert", "ca"]} == {"ok"}
        assert "error" not in [*after.values(), *(row["status"] for row in before.values())]
        assert statuses(config, "--keepalive-ms=1h")["config"] == "error"
        assert after["address"] == "ok"
        # These addresses are reserved for documentation, and the doctor sends nothing.
        assert statuses(config, "--node-advertise-addr=203.0.113.9:5001")["address"] == "warning"
        assert statuses(config, "--metrics-bind=203.0.113.9:5002")["address"] == "error"
        mistyped = checks(config, f"--storage-dir={tmp_path}/lgo")["storage"]["message"]
        assert mistyped.startswith(f"{tmp_path}/lgo does not exist yet; {tmp_path} has "), mistyped
        assert statuses(config, "--disk-low=1000TiB")["storage"] == "error"
        assert statuses(config, f"--data-dir={tmp_path}/new", "--join-token-file=/missing")["identity"] == "error"


def test_bad_usage_and_an_unreadable_configuration_exit_with_2(tmp_path):
    for flag in ["--no-such-flag", f"--config={tmp_path}/missing.toml", "--cores=many"]:
        done = doctor(flag)
        assert (done.returncode, done.stdout) == (2, ""), flag


def test_each_certificate_problem_is_reported(tmp_path):
    for name, minutes in [("good", 600), ("other", 600), ("ending", 2), ("expired", -1)]:
        (tmp_path / name).mkdir()
        write_authority_and_leaf(tmp_path / name, valid_minutes=minutes)

    def leaf(name, *flags):
        return statuses(f"--tls-cert={tmp_path / name}/leaf.pem", f"--tls-key={tmp_path / name}/leaf.key", *flags)

    good = leaf("good", f"--ca-file={tmp_path}/good/ca.pem", "--client-advertise-addr=broker.example:5000")
    assert [good["tls_cert"], good["tls_name"], good["tls_chain"]] == ["ok"] * 3
    assert leaf("good")["tls_chain"] == "skipped"
    assert leaf("good", f"--ca-file={tmp_path}/other/ca.pem")["tls_chain"] == "error"
    assert leaf("good", "--client-advertise-addr=other.example:5000")["tls_name"] == "warning"
    assert leaf("good", f"--tls-key={tmp_path}/other/leaf.key")["tls_cert"] == "error"
    assert [leaf(name)["tls_cert"] for name in ["ending", "expired", "missing"]] == ["warning", "error", "error"]
    write_peer_certificates(tmp_path, ["broker-1"])
    peer = [f"--peer-cert={tmp_path}/broker-1.pem", f"--peer-key={tmp_path}/broker-1.key"]
    peer += [f"--peer-ca={tmp_path}/peer-ca.pem"]
    assert [statuses(*peer, f"--node-id=broker-{n}")["peer_cert"] for n in (1, 2)] == ["ok", "error"]


def test_each_store_problem_is_reported(tmp_path):
    data, file = f"--data-dir={tmp_path}/data", tmp_path / "stores.toml"
    file.write_text("[a]\nurl='s3://b'\nendpoint='http://127.0.0.1:1'\naccess_key_id='i'\nsecret_access_key='s'")
    for directory, status in [("history", "ok"), ("data/history", "warning"), ("stores.toml/history", "error")]:
        assert statuses(data, f"--offload-dir={tmp_path / directory}")["store"] == status
    for mode, status in [(0o644, "warning"), (0o600, None)]:
        file.chmod(mode)
        found = statuses(data, f"--offload-stores={file}")
        assert (found["store"], found.get("private_key")) == ("skipped", status)
    assert statuses(data, f"--offload-stores={tmp_path}/missing")["store"] == "error"
    assert list(tmp_path.iterdir()) == [file]
    (tmp_path / "link").symlink_to("data")
    assert statuses(f"--offload-dir={tmp_path}/link")["store"] == "error"
    for name in ["data", "etc"]:
        (tmp_path / name).mkdir()
    for directory in ["link/history", "etc/../data/history"]:
        assert statuses(data, f"--offload-dir={tmp_path / directory}")["store"] == "warning"


def test_the_fix_script_quotes_paths_and_is_only_printed(tmp_path):
    directory = tmp_path / "it's $(touch oops) `touch oops`\ntouch oops"
    directory.mkdir()
    write_authority_and_leaf(directory)
    key = directory / "leaf.key"
    key.chmod(0o644)
    flags = [f"--tls-cert={directory}/leaf.pem", f"--tls-key={key}"]
    printed = doctor("--fix-script", *flags)
    assert printed.returncode == 0 and key.stat().st_mode & 0o777 == 0o644
    # The other sections would change this host.
    (section,) = [part for part in printed.stdout.split("\n\n") if part.startswith("# private_key")]
    subprocess.run(["sh", "-euc", section], cwd=tmp_path, check=True)
    assert "private_key" not in checks(*flags) and not (tmp_path / "oops").exists()


@pytest.mark.root
def test_the_fix_script_creates_a_directory_that_an_ordinary_user_cannot():
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        # That user may be unable to read the checkout.
        broker = shutil.copy(program("felix-broker"), directory)
        command = [ROOT / ".ci/unprivileged", broker, "doctor", f"--data-dir={directory}/my data"]

        def output(*flags):
            return subprocess.run([*command, *flags], text=True, capture_output=True).stdout

        assert "cannot write" in output()
        sections = [part for part in output("--fix-script").split("\n\n") if part.startswith("# storage")]
        subprocess.run(["sh", "-euc", "\n".join(sections)], check=True)
        assert "cannot write" not in output() and os.stat(f"{directory}/my data").st_uid == 65534
