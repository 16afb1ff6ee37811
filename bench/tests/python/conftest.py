"""Fixtures: one broker for each file, brokers of a test's own, and the client in both forms."""

import collections
import contextlib
import faulthandler
import itertools
import subprocess
import sys

import pytest

from support.bare import BareCluster
from support.doctors import shim  # A fixture.
from support.client_forms import FACES, Scoped, connect
from support.health_watch import health_agrees
from support.javascript import application  # A fixture.
from support.machines import debian, package, scratch  # Fixtures.
from support.needs import need_root
from support.processes import ALL_RIGHTS, CACHE_RIGHTS

# A test that takes longer than this has hung where nothing can interrupt it; the run ends and shows where.
_TEST_S = 400
# Without its cache, pytest spends 7 s in every worker of every run on rewriting the assertions.
sys.dont_write_bytecode = False


def pytest_addoption(parser):
    parser.addoption("--cluster", action="store_true", help="run the client's tests against three brokers")


def pytest_configure(config):
    """Fills that cache before the workers start, which would otherwise all do the same work at once."""
    if config.getoption("numprocesses", None):
        collect = [sys.executable, "-m", "pytest", "--collect-only", "-p", "no:cacheprovider", *config.args]
        subprocess.run(collect, cwd=config.invocation_params.dir, capture_output=True)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Marks the long variants of tests.

    With `--cluster`, also leaves out the tests that start their own servers or that hold only for a single broker.
    """
    on_cluster = config.getoption("cluster")
    for item in items:
        is_async = hasattr(item, "callspec") and item.callspec.params.get("face") == "async"
        long_when_async = on_cluster or item.get_closest_marker("long_when_async")
        if is_async and long_when_async:
            item.add_marker(pytest.mark.long)

    def applies(item):
        return "new_broker" in item.fixturenames and not item.get_closest_marker("single_broker")

    if on_cluster:
        config.hook.pytest_deselected(items=[item for item in items if not applies(item)])
        items[:] = filter(applies, items)
    if config.getoption("loadgroup", False):
        schedule(items)


def schedule(items):
    """For `--dist loadgroup`: one worker runs all tests of a file that share servers, and any worker runs the others.

    The longest groups start first, so that the workers finish together.
    """

    def group_of(item):
        fixtures = item._fixtureinfo.name2fixturedefs
        shares = "package" in fixtures or any(own[-1].scope == "module" for own in fixtures.values())
        return item.path.stem if shares else item.nodeid

    weights = collections.Counter()
    for item in items:
        weights[group_of(item)] += 10 if item.get_closest_marker("slow") or item.get_closest_marker("long") else 1
        if group_of(item) != item.nodeid:
            item.add_marker(pytest.mark.xdist_group(group_of(item)))
    items.sort(key=lambda item: -weights[group_of(item)])


def pytest_runtest_setup(item):
    if item.get_closest_marker("root"):
        need_root()


@pytest.fixture(autouse=True)
def _deadline(request):
    own = request.node.get_closest_marker("deadline")
    faulthandler.dump_traceback_later(own.args[0] if own else _TEST_S, exit=True)
    yield
    faulthandler.cancel_dump_traceback_later()


@pytest.fixture(scope="session")
def make_folder(tmp_path_factory):
    return tmp_path_factory.mktemp


@pytest.fixture(scope="session")
def new_broker(make_folder, pytestconfig):
    """Starts a `BareCluster` for the client's tests. It has three brokers with `--cluster`, and otherwise one."""
    defaults = {"brokers": 3 if pytestconfig.getoption("cluster") else 1, "cores": "0,1"}
    return lambda **options: BareCluster(make_folder("broker"), **defaults | options)


@pytest.fixture
def make_broker(new_broker):
    """Like `new_broker`, for clusters that end with the test."""
    with contextlib.ExitStack() as stack:
        yield lambda **options: stack.enter_context(new_broker(**options))


@pytest.fixture
def watch_health():
    """Call it once a stream or cache exists; health must then agree with clients until the test ends.

    List it after the fixture that owns the servers, so that it ends first.
    """
    with contextlib.ExitStack() as stack:
        yield lambda cluster, name: stack.enter_context(health_agrees(cluster.client_env(), name))


@pytest.fixture
def small_broker(make_folder):
    """Starts a `BareCluster` that ends with the test, whatever `--cluster` says."""
    small = {"commit_slot_bytes": "1MiB"}
    with contextlib.ExitStack() as stack:
        yield lambda **options: stack.enter_context(BareCluster(make_folder("broker"), **small | options))


@pytest.fixture(scope="module")
def broker_options():
    """A file overrides this to configure its `broker`."""
    return {}


@pytest.fixture(scope="module")
def broker(new_broker, broker_options):
    """The broker that the tests of a file share. It ends with them, because an idle broker takes a tenth of a CPU."""
    with new_broker(**broker_options) as started:
        yield started


@pytest.fixture(scope="module")
def token(broker):
    """A token with every right on the streams and caches of the tenant."""
    return broker.plane.mint(ALL_RIGHTS + CACHE_RIGHTS)


@pytest.fixture(params=sorted(FACES))
def face(request):
    return FACES[request.param]


_NUMBERS = itertools.count()


@pytest.fixture
def new_stream(broker):
    """Makes a stream of the shared broker with a name of its own."""

    def make(shards=1, **options):
        return broker.create_stream(f"s{next(_NUMBERS)}", shards, **options)

    return make


@pytest.fixture
def stream(new_stream):
    return new_stream()


@pytest.fixture
def client(face, broker, token):
    return Scoped(connect(face, broker, token))
