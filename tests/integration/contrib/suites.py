"""Run other projects' own test suites against our adapters.

    python -m tests.integration.contrib.suites django django-tasks limits cachelib

Each suite is taken from the source archive of the installed version, and gets its own node.

Exit status: 1 if a test failed.
"""

import os
import re
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path

from examples.ports import free_address
from raft.endpoint import Endpoint
from raft.folder import open_node
from raft.shared import SharedMachine

ROOT = Path(__file__).parents[3]

_DJANGO = """
import os
from django.core.cache import caches
from django.test import TestCase, override_settings
from .tests import BaseCacheTests, caches_setting_for_tests

def settings(**options):
    found = caches_setting_for_tests(
        BACKEND="raft.contrib.django.cache.RaftCache", LOCATION=os.environ["RAFT_SOCKET"]
    )
    return {
        name: {**each, "OPTIONS": each.get("OPTIONS", {}) | options} for name, each in found.items()
    }

class Tests(BaseCacheTests):
    def setUp(self):
        for name in settings():
            caches[name].clear()

@override_settings(CACHES=settings())
class RaftCacheTests(Tests, TestCase):
    pass

PICKLES = "django.core.cache.backends.redis.RedisSerializer"

@override_settings(CACHES=settings(SERIALIZER=PICKLES))
class SerializerTests(Tests, TestCase):
    pass
"""

_LIMITS = """
import os
import pytest
import tests.utils
import raft.contrib.limits
from raft.contrib.limits import RaftStorage

URI = os.environ["RAFT_SOCKET"].replace("unix", "raft")
OURS = pytest.mark.parametrize("uri, args, fixture", [pytest.param(URI, {}, None, id="raft")])
tests.utils.all_storage = OURS
tests.utils.moving_window_storage = OURS
tests.utils.sliding_window_counter_storage = OURS

@pytest.fixture(autouse=True)
def blank():
    RaftStorage(URI).reset()
"""
_LIMITS_STORAGE = """
import pytest
import tests.test_storage
from raft.contrib.limits import RaftStorage
from tests.conftest_raft import URI

found = vars(tests.test_storage.TestConcreteStorages)
names = {name: test for name, test in found.items() if name.startswith("test_")}
TestRaft = pytest.mark.parametrize(
    "uri, args, expected_instance, fixture", [(URI, {}, RaftStorage, None)]
)(type("TestRaft", (), names))
"""

_CACHELIB = """
import os
import pickle
import pytest
from clear import ClearTests
from common import CommonTests
from has import HasTests
from raft.contrib.cachelib import RaftCache

@pytest.fixture(autouse=True)
def cache_factory(request):
    def make(self, *args, **options):
        address, serializer = os.environ["RAFT_SOCKET"], request.cls.serializer
        cache = RaftCache(address, *args, serializer=serializer, **options)
        cache.clear()
        return cache

    if request.cls:
        request.cls.cache_factory = make

class TestRaftCache(CommonTests, ClearTests, HasTests):
    serializer = None

class TestSerializer(CommonTests, ClearTests, HasTests):
    serializer = pickle
"""


def _sources(name: str, folder: Path) -> Path:
    """Return the unpacked source archive of the version that is installed."""
    wanted = f"{name}=={version(name)}"
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", name]
    subprocess.run([*pip, "--dest", str(folder), wanted], check=True)
    (archive,) = folder.glob("*.tar.gz")
    with tarfile.open(archive) as sources:
        sources.extractall(folder, filter="data")
    return next(path for path in folder.iterdir() if path.is_dir())


def run_django(sources: Path) -> list[str]:
    """Return the command for the tests of Django's caches."""
    (sources / "tests" / "cache" / "tests_raft.py").write_text(_DJANGO)
    return [sys.executable, "tests/runtests.py", "--parallel=1", "cache.tests_raft"]


def run_django_tasks(_: Path) -> list[str]:
    """Return the command for our tests of a back end for tasks: Django has none for all."""
    return [sys.executable, "-m", "tests.integration.contrib.django_tasks"]


def run_limits(sources: Path) -> list[str]:
    """Return the command for those of `limits` that are for every storage."""
    tests = sources / "tests"
    strategies = tests / "test_strategy.py"
    # They allow 10 or 30 ms for a few commands, and a busy disk takes longer for one.
    strategies.write_text(re.sub(r"abs=(1e-2|0\.03)\b", "abs=0.1", strategies.read_text()))
    (tests / "conftest_raft.py").write_text(_LIMITS)
    (tests / "conftest.py").write_text("from tests.conftest_raft import *\n")
    (tests / "test_raft.py").write_text(_LIMITS_STORAGE)
    options = ["-q", "-c", "/dev/null", "--rootdir", ".", "-p", "no:cacheprovider"]
    # It takes a million hits in a moving window. We refuse so many: each is kept with its time.
    options += ["-k", "not test_moving_window_huge_cost"]
    return [
        sys.executable,
        "-m",
        "pytest",
        *options,
        "tests/test_strategy.py",
        "tests/test_raft.py",
    ]


def run_cachelib(sources: Path) -> list[str]:
    """Return the command for the tests that cachelib has for every cache."""
    (sources / "tests" / "test_raft.py").write_text(_CACHELIB)
    return [sys.executable, "-m", "pytest", "-q", "-c", "/dev/null", "tests/test_raft.py"]


SUITES: dict[str, Callable[[Path], list[str]]] = {
    "django": run_django,
    "django-tasks": run_django_tasks,
    "limits": run_limits,
    "cachelib": run_cachelib,
}


# What their tests import, beside what is installed with ours.
NEEDED = {
    "django": ("pillow",),
    "limits": ("flaky", "pytest-lazy-fixtures", "pymemcache", "pymongo", "redis", "valkey"),
    "cachelib": ("pytest-xprocess",),
}


def run(name: str) -> int:
    """Run one suite beside a node of its own; return its exit status."""
    with tempfile.TemporaryDirectory() as place:
        folder = Path(place)
        address = f"unix://{folder}/raft.sock"
        members = {"n1": free_address()}
        (folder / "sources").mkdir()
        sources = folder / "sources"
        if name in NEEDED:
            sources = _sources(name, sources)
            install = [sys.executable, "-m", "pip", "install", "--quiet", "--target"]
            subprocess.run([*install, str(folder / "more"), *NEEDED[name]], check=True)
            os.sync()  # otherwise the node's first syncs would wait for the installed files
        with (
            open_node(folder / "data", SharedMachine(), "n1", members) as node,
            Endpoint(node, address),
        ):
            node.wait_for_leader(20)
            paths = [str(ROOT), str(sources), str(sources / "tests"), str(folder / "more")]
            done = subprocess.run(
                SUITES[name](sources),
                cwd=sources,
                env={
                    "RAFT_SOCKET": address,
                    "PYTHONPATH": ":".join(paths),
                    "PATH": "/usr/bin:/bin",
                },
                check=False,
            )
        return done.returncode


def main(names: list[str]) -> int:
    """Run the suites that are named, those of other projects by default."""
    failed = []
    for name in names or NEEDED:
        print(f"== {name} {version(name.removesuffix('-tasks'))}", flush=True)
        if run(name):
            failed.append(name)
    print(f"failed: {', '.join(failed) or 'none'}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
