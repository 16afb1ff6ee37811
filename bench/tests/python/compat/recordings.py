"""Observes what a build does, and compares that with the recording of a release."""

import contextlib
import functools
import hashlib
import json
import os
import pathlib
import re
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Iterator
from unittest import mock

from support.dev import Dev
from support.doctors import build_shim
from support.health_watch import RISKS
from support.processes import end, http, program, scrape

COMPAT = pathlib.Path(__file__).parent
PREVIEW = COMPAT / "9739acd"
SMALL_FILES = ["--set=segment_bytes=1MiB", "--set=commit_slot_bytes=16MiB"]
LINES = "".join(f"key-{n % 7}\t{n} {'x' * (n if n < 25 else 120_000)}\n" for n in range(40))
# Prose, timings and opaque counters: only their type is promised.
OPAQUE = re.compile(r"message|generation|incarnation|.*_age_ms|.*_at|.*_at_millis|seconds|expires.*|.*_per_s.*|core")
# A new fleet feature or setting adds a row to these commands' results. The value is the field that names a row.
GROWING_TABLES = {"cluster upgrade -o json": "feature", "cluster settings -o json": "key"}


@contextlib.contextmanager
def clock_of(archive: pathlib.Path) -> Iterator[None]:
    """Sets the clock of every process that is started meanwhile to a minute after the archive was recorded.

    Stored data has Kafka offsets, TTLs, delays, keys and certificates, which would otherwise expire one after another.
    """
    with tarfile.open(archive) as members:
        recorded_at = max(member.mtime for member in members)
    with tempfile.TemporaryDirectory() as host:
        libraries = f"{build_shim(pathlib.Path(host))} {os.environ.get('LD_PRELOAD', '')}"
        pathlib.Path(host, "clock").write_text(str(round(recorded_at + 60 - time.time())))
        with mock.patch.dict(os.environ, LD_PRELOAD=libraries, FAKE_HOST=host):
            yield


@contextlib.contextmanager
def cluster(directory, *options, stored=None):
    with contextlib.ExitStack() as stack:
        if stored:
            archive = PREVIEW / f"{stored}.tar.xz"
            subprocess.run(["tar", "-xf", archive, "--no-same-owner", "-C", directory], check=True)
            stack.enter_context(clock_of(archive))
        dev = Dev(directory, *SMALL_FILES, *options, cores="0,1,2,3")
        stack.callback(end, dev.process)
        yield dev


def run(binary, *arguments, stdin=""):
    command = [program(binary), *arguments]
    clock = {name: value for name, value in os.environ.items() if name.startswith(("LD_PRELOAD", "FAKE"))}
    return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=90, env=clock, check=False)


def command(dev, line):
    done = run("felix", f"--dev={dev.ready_file}", *line.split(), stdin=LINES)
    if not line.endswith("-o json"):
        return [done.returncode, hashlib.sha256(done.stdout.encode()).hexdigest()]
    assert done.returncode != 2, f"{line}: {done.stderr}"
    text = done.stderr[done.stderr.find("{") :] if done.returncode else done.stdout
    try:
        return [done.returncode, json.loads(text)]
    except json.JSONDecodeError:
        return [done.returncode, [json.loads(each) for each in text.splitlines()]]


def request(dev, line):
    if "$FEATURES" in line:
        line = line.replace("$FEATURES", json.dumps(request(dev, "GET /v1/fleet/features")[1]["enabled"]))
    if "$INCARNATION" in line:
        node = request(dev, "GET /v1/nodes/extra")[1]["node"]
        line = line.replace("$INCARNATION", str(node["status"]["incarnation"]))
    method, path, *body = line.replace("$NS", "/v1/tenants/demo/namespaces/default").split(" ", 2)
    token = pathlib.Path(dev.ready["controlplane_token_file"]).read_text().strip()
    url = dev.ready["controlplane_url"] + path
    return list(http(method, url, json.loads(body[0]) if body else None, {"authorization": f"Bearer {token}"}))


def play(dev, script):
    lines = [line for line in script.read_text().splitlines() if not line.startswith("#")]
    return {f"{n}: {line}": (request if line[0].isupper() else command)(dev, line) for n, line in enumerate(lines)}


def metrics(url):
    """The type of each metric family and the label names of each sample."""
    text = scrape(url)
    found = {f"type of {name}": kind for name, kind in re.findall(r"^# TYPE (\w+) (\w+)", text, re.M)}
    samples = re.findall(r"^(\w+)\{(.*)\}", text, re.M)
    return found | {name: dict.fromkeys(re.findall(r'(\w+)="', labels), True) for name, labels in samples}


@functools.cache
def flags(*words):
    """The flags, variables, aliases and defaults in the help of a command and of its subcommands."""
    text = run(*words, "-h").stdout
    found = re.findall(r"^ {2,6}(?:(-\w), )?(--[\w-]+)", text, re.M)
    names = [name for pair in found for name in pair if name] + re.findall(r"\[env:\s+(\w+)", text)
    names += [f"default {value}" for value in re.findall(r"\[default:\s+(\S+)\]", text)]
    for values in re.findall(r"\[(?:alias|aliases|possible\s+values):([^\]]+)\]", text):
        names += values.replace(",", " ").split()
    result = {" ".join(words): dict.fromkeys(names, True)}
    commands = text.partition("Commands:\n")[2].partition("\n\n")[0]
    for name in re.findall(r"^  (?!help)([\w-]+)", commands, re.M):
        result |= flags(*words, name)
    return result


def observe_flags():
    found = flags("felix") | flags("felix-broker") | flags("felix-ctrl") | flags("felix-bench")
    for server in ["felix-broker", "felix-ctrl"]:
        text = run(server, "config", "print", "--data-dir=data").stdout
        found[f"settings of {server}"] = dict(re.findall(r"^(?:# )?(\w+) (?:= (.*)|is not set)", text, re.M))
    return found


def observe_admin(script, directory):
    with cluster(directory) as dev:
        found = play(dev, script)
        ctrl = json.loads((dev.directory / "data/run/ctrl.json").read_text())
        return found | metrics(ctrl["metrics_url"]) | {"ready files": [dev.ready, ctrl]}


def save_recording(path, results):
    lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in results.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def kind(value):
    return "<number>" if type(value) in (int, float) else f"<{type(value).__name__}>"


def codes(findings):
    return {found["code"] for found in findings}


def differences(released, current, path=""):
    if isinstance(released, dict) and isinstance(current, dict):
        for key, value in released.items():
            yield from differences(value, current[key], f"{path}/{key}") if key in current else [f"{path}/{key}: gone"]
    elif path.endswith(("/status/features", "/fleet_features")):
        yield from (f"{path}/{feature}: gone" for feature in released if feature not in current)
    elif (name := GROWING_TABLES.get(path.partition(": ")[2])) and len(current) > len(released):
        known = {row[name] for row in released}
        yield from differences(released, [row for row in current if row[name] in known], path)
    elif path.endswith("/findings") and (added := (codes(current) - codes(released)) & set(RISKS)):
        # A new kind of finding adds a row.
        yield from differences(released, [found for found in current if found["code"] not in added], path)
    elif path.endswith("/claim") and re.fullmatch(rf"{re.escape(released)}/[0-9a-f]{{16}}", current):
        # A claim is opaque. It now ends with a random token.
        return
    elif isinstance(released, list) and isinstance(current, list) and len(released) == len(current):
        for index, (old, new) in enumerate(zip(released, current, strict=True)):
            yield from differences(old, new, f"{path}/{index}")
    elif released not in (current, kind(current)):
        yield f"{path}: was {released!r}, is {current!r}"


def unexpected(case, found):
    """The differences from the recording `case` that `changes.txt` does not list."""
    lines = (COMPAT / "changes.txt").read_text().splitlines()
    deliberate = [re.compile(line) for line in lines if line and not line.startswith("#")]
    return [line for line in found if not any(each.fullmatch(case + line) for each in deliberate)]


def stable(runs, name=""):
    """What several runs have in common. A value that varies is replaced by its type."""
    first = runs[0]
    if isinstance(first, dict):
        return {key: stable([each[key] for each in runs], key) for key in first if all(key in each for each in runs)}
    if isinstance(first, list):
        return [stable(items) for items in zip(*runs, strict=True)]
    return first if runs.count(first) == len(runs) and not OPAQUE.fullmatch(name) else kind(first)
