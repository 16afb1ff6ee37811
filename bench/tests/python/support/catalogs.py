"""Replaces a cluster's catalog, or restores it next to the original."""

import shutil

from support.cluster import Cluster

NUMBERS = "".join(f"{n}\n" for n in range(1_000))


def replace_catalog(cluster, fill):
    """Stops the control plane, has `fill` replace its directory, and starts it again."""
    ctrl = cluster.instances[0]
    ctrl.stop()
    shutil.rmtree(cluster.files / "ctrl")
    fill(cluster.files / "ctrl")
    ctrl.start()


def restore(cluster, backup):
    def fill(directory):
        assert cluster.offline("restore", backup, f"--data-dir={directory}").returncode == 0

    replace_catalog(cluster, fill)


def beside(live, directory, backup, *flags):
    """A second control plane from the backup, with its own context and one empty broker on the same store."""
    directory.mkdir()
    other = Cluster(directory, instances=0, store=True, kafka=live.has_kafka)
    other.history = live.history
    shutil.rmtree(other.files / "ctrl")
    (other.files / "broker.toml").unlink()
    for name in ["store.key", "admin.key", "ca.pem", "controlplane-ca.pem"]:
        shutil.copy(live.files / name, other.files)
    other._tls = live._tls
    done = other.offline(f"--config={other.files / 'ctrl.toml'}", "restore", backup, *flags)
    assert done.returncode == 0, done.stderr
    return other
