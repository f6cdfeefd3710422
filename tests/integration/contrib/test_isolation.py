"""Run the tests of small projects beside a real node, and see which node their commands reach."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import ExactlyOnce
from raft.endpoint import Endpoint
from raft.service.dev_node import open_dev_node
from raft.testing.fsm import RecordingFSM
from tests.integration.cli.conftest import SHOP

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

ROOT = Path(__file__).parents[3]
PLUGIN = 'pytest_plugins = ["raft.contrib.pytest"]\n'
RELEASED_CONFTEST = f"""{PLUGIN}
import pytest, shop

@pytest.fixture
def raft_machine():
    return shop.wrapped()

@pytest.fixture(autouse=True)
def fresh_node(raft_node):
    pass
"""
TWO_TESTS = """
import pytest
{top}

@pytest.mark.parametrize("number", range(2))
def test_the_first_sale(number):
    from web import cluster
    assert cluster.call(b"1") == 1
"""
SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["raft.contrib.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
"""
APP, RUNNER = 'RAFT_APP = "shop:Shop"\n', 'TEST_RUNNER = "raft.contrib.django.testing.Runner"\n'
DJANGO_TESTS = """
from django.test import TestCase
from raft.contrib.django import client

at_import = client()

class First(TestCase):
    def setUp(self):
        self.sold = at_import.call(b"1")

    def test_a_sale(self):
        self.assertEqual(client().call(b"1"), self.sold + 1)
        {check}

class Second(First):
    pass
"""


class Project:
    def __init__(self, folder, real):
        self.folder, self.real = folder, real
        self.address = f"unix://{folder}/real.sock"

    def run(self, arguments, files, **variables):
        for name, text in ({"shop.py": SHOP} | files).items():
            (self.folder / name).write_text(text)
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("PYTEST_")}
        own = {"RAFT_SOCKET": self.address, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        done = subprocess.run(
            [sys.executable, "-W", "error", "-m", *arguments],
            cwd=self.folder,
            env=inherited | own | {"PYTHONPATH": str(ROOT)} | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        print(done.stdout)
        return done.returncode, done.stdout

    def pytest(self, conftest, address="", top="import web", more="", **variables):
        web = f"import os\nfrom raft import RaftClient\ncluster = RaftClient({address})"
        tests = TWO_TESTS.format(top=top) + more
        files = {"conftest.py": conftest, "web.py": web, "test_web.py": tests}
        return self.run(["pytest", "-q"], files, **variables)

    def django(self, settings, *arguments, is_fresh=True, **variables):
        tests = DJANGO_TESTS.format(check="self.assertEqual(self.sold, 1)" * is_fresh)
        files = {"settings.py": SETTINGS + settings, "tests.py": tests}
        command = arguments or ("django", "test")
        return self.run(command, files, DJANGO_SETTINGS_MODULE="settings", **variables)


@pytest.fixture
def project():
    with (
        tempfile.TemporaryDirectory() as name,
        open_dev_node(f"{name}/real", ExactlyOnce(real := RecordingFSM())) as node,
        Endpoint(node, f"{name}/real.sock"),
    ):
        yield Project(Path(name), real)


@pytest.mark.parametrize("name", ["Shop", "database"])
def test_with_raft_app_each_test_and_its_children_have_a_fresh_node(project, name):
    more = """
def test_a_child_process():
    import subprocess, sys
    program = "import pytest, web; web.cluster.call(b'1')"
    subprocess.run([sys.executable, "-c", program], check=True)
    assert web.cluster.call(b"1") == 2
"""
    assert project.pytest(PLUGIN, more=more, RAFT_APP=f"shop:{name}")[0] == 0
    assert project.real.commands() == []
    assert not (project.folder / "data").exists()


@pytest.mark.parametrize("top", ["import web", ""], ids=["at the top", "inside the test"])
@pytest.mark.parametrize("address", ["os.environ['RAFT_SOCKET']", "'real.sock'"])
def test_the_imported_client_of_a_project_without_raft_app_follows_the_fixture(
    project, address, top
):
    assert project.pytest(RELEASED_CONFTEST, address, top, RAFT_SOCKET="other.sock")[0] == 0
    assert project.real.commands() == []


def test_a_client_that_a_test_creates_keeps_any_address_but_the_real_one(project):
    more = """
from raft import RaftClient

def test_both():
    with RaftClient("real.sock") as own, RaftClient("production.sock") as usual:
        own.call(b"own")
        assert usual.call(b"7") == 7
"""
    assert project.pytest(RELEASED_CONFTEST, more=more, RAFT_SOCKET="production.sock")[0] == 0
    assert project.real.commands() == [b"own"]


OWN_NODE = """
from contextlib import ExitStack
from raft import ExactlyOnce
from raft.endpoint import Endpoint
from raft.service.dev_node import open_dev_node
from raft.testing.fsm import RecordingFSM

def serve(stack, address, **options):
    node = stack.enter_context(open_dev_node("own", ExactlyOnce(own := RecordingFSM())))
    stack.enter_context(Endpoint(node, address, **options))
    return own
"""


@pytest.mark.parametrize("scheme", ["unix", "tcp"])
@pytest.mark.full(keep=1)
def test_an_imported_client_keeps_an_address_that_the_test_serves(project, scheme):
    served = "'own.sock'" if scheme == "unix" else f"'tcp://{free_address()}', secret=b'ab' * 16"
    more = f"""{OWN_NODE}
def test_the_own_node_and_its_outage():
    with ExitStack() as stack:
        own = serve(stack, {served})
        web.cluster.call(b"5")
    assert own.commands() == [b"5"]
    with pytest.raises(TimeoutError):
        web.cluster.call(b"5", 0.2)

def test_the_next_test_has_the_fresh_node_again():
    assert web.cluster.call(b"7") == 7
"""
    address = served.replace("127.0.0.1", "localhost")
    assert project.pytest(RELEASED_CONFTEST, address, more=more)[0] == 0


def test_a_node_that_the_application_serves_on_import_counts_as_real(project):
    embedded = f"{OWN_NODE}\nown = serve(stack := ExitStack(), 'own.sock')"
    (project.folder / "embedded.py").write_text(embedded)
    more = """
def test_the_embedded_node_gets_nothing():
    import embedded
    with embedded.stack:
        assert web.cluster.call(b"7") == 7
    assert embedded.own.commands() == []
"""
    assert project.pytest(RELEASED_CONFTEST, "'own.sock'", more=more)[0] == 0


@pytest.mark.parametrize(("address", "app"), [("", ""), ("'real.sock'", "shop:Shop")])
def test_without_a_fresh_node_a_new_project_is_refused(project, address, app):
    status, output = project.pytest("", address, RAFT_APP=app)

    assert (status, project.real.commands()) == (1, [])
    assert "raft.contrib.pytest" in output


@pytest.mark.parametrize("name", ["instance", "own_node"])
def test_an_application_that_cannot_be_made_again_is_refused(project, name):
    conftest = f"{PLUGIN}import shop\nshop.ADDRESS = '127.0.0.1:1'"

    status, output = project.pytest(conftest, RAFT_APP=f"shop:{name}")

    assert (status, "each test needs a new state machine" in output) == (1, True)
    assert not (project.folder / "own").exists()


def test_what_a_fixture_writes_lasts_as_long_as_its_scope(project):
    conftest = f"""{PLUGIN}
import pytest, raft

def seed(scope, command):
    return pytest.fixture(scope=scope)(lambda: raft.RaftClient().call(command))

hundred, ten = seed("session", b"100"), seed("module", b"10")
"""
    tests = """
import pytest, threading

def test_no_node_runs():
    assert not [each for each in threading.enumerate() if each.name.startswith("raft-dev")]

@pytest.mark.parametrize("number", range(2))
def test_a_sale(hundred, ten, raft_node, number):
    assert raft_node.call(b"1") == 111
"""
    files = {"conftest.py": conftest, "test_a.py": tests, "test_b.py": tests}

    assert project.run(["pytest", "-q"], files, RAFT_APP="shop:Shop")[0] == 0
    assert project.real.commands() == []


def test_the_start_of_a_node_escapes_the_patches_and_the_log_of_a_test(project):
    tests = """
import datetime, logging, pytest, raft, raft.logs, raft.shared
from freezegun import freeze_time
from unittest import mock
from tests.support.load import without_load_warnings

items = raft.shared.Shared().dict("items")

@mock.patch("builtins.open", mock.mock_open(read_data="x"))
@mock.patch("os.path.exists", lambda _: True)
def test_files():
    assert raft.RaftClient().call(b"1") == 1
    assert open("missing").read() == "x"

def test_log(caplog, request):
    caplog.set_level(logging.INFO)
    raft.RaftClient().call(b"1")
    request.getfixturevalue("raft_node").snapshot().result()
    logging.info("sold")
    raft.logs.flush(10)
    assert [each for each in caplog.messages if without_load_warnings(each)] == ["sold"]

@pytest.fixture(scope="module")
def expiring():
    items.set("key", 1, ttl=300)

def test_clock(expiring):
    with freeze_time(datetime.timedelta(days=1)):
        assert items.get("key") is None
"""
    files = {"conftest.py": PLUGIN, "test_a.py": tests}

    status, output = project.run(["pytest"], files, RAFT_APP="shop:with_locks", RAFT_RELEASE="v1")

    assert status == 0, output


def test_the_start_of_a_node_escapes_any_patch_of_the_libraries(project):
    tests = """
import pkgutil, pytest, raft
from unittest import mock

@pytest.mark.parametrize("target", [
    "queue.Queue", "sqlite3.connect", "fcntl.flock", "os.fsync", "io.open", "socket.socket.listen",
    "pathlib.Path.mkdir", "raft.Raft.wait_for_leader", "raftsqlite.SQLiteStore.__init__",
])
def test_patched(target):
    with mock.patch(target, side_effect=TypeError) as patch:
        assert raft.RaftClient().query(b"") == 0
        assert pkgutil.resolve_name(target) is patch

def test_no_release_takes_snapshots_later():
    assert not raft.RaftClient().stats().get("release")
"""
    files = {"conftest.py": PLUGIN, "test_a.py": tests}

    assert project.run(["pytest"], files, RAFT_APP="shop:Shop")[0] == 0


REMEMBERING_SHOP = f"""{SHOP}
def remembered(folder):
    global current
    current = Shop()
    return current

import raft

class OnDisk(Shop, raft.PersistentFSM):
    def __init__(self):
        global current
        current = self

    def load_position(self):
        self.is_open = True

    def store_position(self, position): ...

def with_currency():
    import os
    return os.environ["CURRENCY"] and Shop()
"""


def test_a_machine_has_the_data_of_wider_fixtures_before_the_first_call(project):
    tests = """
import pytest, raft, shop

client = raft.RaftClient()
ten = pytest.fixture(scope="module")(lambda: client.call(b"10"))
hundred = pytest.fixture(scope="module")(lambda: client.call(b"100"))

@pytest.mark.parametrize("wider", ["ten", "hundred"])
def test_a_fixture_that_the_test_requests_itself(request, wider):
    request.getfixturevalue(wider)
    assert client.call(b"1") == {"ten": 11, "hundred": 111}[wider]

@pytest.mark.parametrize("number", range(2))
def test_seeded(number):
    assert shop.current.sold == 110
    shop.current.sold = 5
    assert client.call(b"1") == 6
"""
    files = {"shop.py": REMEMBERING_SHOP, "conftest.py": PLUGIN, "test_a.py": tests}

    assert project.run(["pytest"], files, RAFT_APP="shop:remembered")[0] == 0


def test_a_persistent_machine_is_open_before_the_first_call(project):
    tests = """
import shop

def test_it():
    assert shop.current.is_open
"""
    files = {"shop.py": REMEMBERING_SHOP, "conftest.py": PLUGIN, "test_a.py": tests}

    assert project.run(["pytest"], files, RAFT_APP="shop:OnDisk")[0] == 0


def test_a_machine_that_cannot_be_built_before_the_test_is_built_on_first_use(project):
    tests = """
import raft

def test_without_a_node(): ...

def test_with_a_variable(monkeypatch):
    monkeypatch.setenv("CURRENCY", "EUR")
    assert raft.RaftClient().call(b"1") == 1
"""
    files = {"shop.py": REMEMBERING_SHOP, "conftest.py": PLUGIN, "test_a.py": tests}

    assert project.run(["pytest"], files, RAFT_APP="shop:with_currency")[0] == 0


@pytest.mark.parametrize("autouse", [False, True])
@pytest.mark.full(keep=1)
def test_a_wide_fixture_that_comes_too_late_is_refused(project, autouse):
    tests = f"""
import pytest, raft

client = raft.RaftClient()
wide = pytest.fixture(scope="session", autouse={autouse})(lambda: client.call(b"100"))
narrow = pytest.fixture(scope="module")(lambda: client.call(b"10"))
unrelated = pytest.fixture(scope="session")(lambda: raft.RaftClient())

def test_first(narrow): ...
def test_second(unrelated): assert unrelated.call(b"1") % 100 == 11
def test_third(wide): assert client.call(b"1") == 111
"""
    files = {"conftest.py": PLUGIN, "test_a.py": tests}

    _, output = project.run(["pytest"], files, RAFT_APP="shop:Shop")

    assert ("3 passed" if autouse else "2 passed, 1 error") in output
    assert autouse or "the fixture wide uses the node after" in output


def test_every_test_uses_a_raft_node_that_the_project_overrides(project):
    conftest = f"""{PLUGIN}
import pytest, shop
shop.Shop.sold = -5

@pytest.fixture
def raft_node(raft_node):
    raft_node.call(b"5")
"""
    assert project.pytest(conftest, RAFT_APP="shop:Shop")[0] == 0


def test_a_fixture_may_select_the_real_node(project):
    more = """
@pytest.fixture(scope="session", autouse=True)
def select():
    web.os.environ["RAFT_TEST_SOCKET"] = "real.sock"
    web.cluster.call(b"5")
"""
    project.pytest(PLUGIN, more=more, RAFT_APP="shop:Shop")

    assert project.real.commands() == [b"5", b"1", b"1"]


def test_a_child_process_outside_a_single_test_is_refused(project):
    more = """
@pytest.fixture(scope="module", autouse=True)
def seed():
    import subprocess, sys
    child = subprocess.run([sys.executable, "-c", "import web; web.cluster.call(b'1')"])
    assert child.returncode == 1
"""
    assert project.pytest(PLUGIN, more=more, RAFT_APP="shop:Shop")[0] == 0
    assert project.real.commands() == []


def test_a_child_process_of_django_ignores_the_socket_in_the_settings(project):
    (project.folder / "test_child.py").write_text("""
import subprocess, sys
from django.test import SimpleTestCase
from raft.contrib.django import client

class Child(SimpleTestCase):
    def test_it(self):
        program = "import django; django.setup(); import tests; tests.at_import.call(b'5')"
        subprocess.run([sys.executable, "-c", program], check=True)
        self.assertEqual(client().query(b""), 5)
""")
    assert project.django(f'{APP}{RUNNER}RAFT_SOCKET = "real.sock"', RAFT_SOCKET="")[0] == 0
    assert project.real.commands() == []


def test_plain_unittest_is_refused_too(project):
    test = """
import unittest, raft

class Sale(unittest.TestCase):
    def test_it(self):
        raft.RaftClient().call(b"1")
"""
    status, output = project.run(["unittest"], {"test_sale.py": test})

    assert (status, project.real.commands()) == (1, [])
    assert "run the tests with pytest" in output


def test_raft_test_socket_selects_the_real_node(project):
    project.pytest(PLUGIN, RAFT_APP="shop:Shop", RAFT_TEST_SOCKET="real.sock")

    assert project.real.commands() == [b"1", b"1"]


def test_a_project_without_raft_app_or_the_fixture_keeps_its_real_node(project):
    project.pytest(PLUGIN, "os.environ['RAFT_SOCKET']")

    assert project.real.commands() == [b"1", b"1"]


@pytest.mark.parametrize("options", [[], ["--parallel", "2"]])
def test_djangos_runner_gives_each_test_a_fresh_node(project, options):
    assert project.django(APP + RUNNER, "django", "test", *options)[0] == 0
    assert project.real.commands() == []


CLASS_DATA = """
from django.db.models.signals import post_migrate, post_save
from django.test import TestCase, TransactionTestCase
from raft.contrib.django import client

def sell(**_):
    return client().call(b"1")

post_migrate.connect(sell)
post_save.connect(lambda raw, **_: raw and sell(), weak=False)

class Flushed(TransactionTestCase):
    fixtures = ["rows.json"]

    def test_a_sale(self):
        self.assertEqual(sell(), 3)

    test_second = test_third = test_a_sale

class First(TestCase):
    @classmethod
    def setUpTestData(cls):
        assert sell() == 2
        cls.cluster = client()

    @classmethod
    def tearDownClass(cls):
        super().tearDownClass()
        assert sell() == 3

    def test_a_sale(self):
        with self.subTest():
            self.assertEqual(self.cluster.call(b"1"), 3)

    test_another = test_a_sale

class Second(First):
    pass
"""


@pytest.mark.parametrize(
    ("command", "name", "start_method"),
    [
        ("django test", "database", "fork"),
        ("django test --parallel 2", "with_locks", "fork"),
        ("django test --parallel 2", "Shop", "spawn"),
        ("pytest -p pytest_django.plugin tests.py", "Shop", "fork"),
    ],
)
@pytest.mark.full(keep=2)
def test_each_test_starts_with_the_data_of_its_class(project, command, name, start_method):
    settings = f"""{SETTINGS}{RUNNER}
INSTALLED_APPS += ["django.contrib.contenttypes"]
RAFT_APP, RAFT_TEST_REPLAY = "shop:{name}", True
import multiprocessing
multiprocessing.set_start_method("{start_method}", force=True)
"""
    files = {"settings.py": settings, "tests.py": CLASS_DATA, "conftest.py": PLUGIN}
    files["rows.json"] = '[{"model": "contenttypes.contenttype", "fields": {"model": "row"}}]'

    status, output = project.run(command.split(), files, DJANGO_SETTINGS_MODULE="settings")

    assert (status, project.real.commands()) == (0, []), output


SLOW_EXIT = """
import multiprocessing, time
from raft import runtime
from raft.engine.lifecycle.threads import Lifecycle
from raft.logs import get_logger

def start_late(name, target, start=runtime._start_named_thread):
    if name == "raftlog-writer":
        time.sleep(0.3)  # on a thread that `threading.enumerate` does not list
    start(name, target)

def exit_late(self, run=Lifecycle._run_shutdown):
    run(self)
    time.sleep(0.3)  # as a busy machine can delay this thread
    get_logger("raft.test").warning("the last words")  # which starts the log's writer thread

Lifecycle._run_shutdown, runtime._start_named_thread = exit_late, start_late
multiprocessing.set_start_method("fork", force=True)
INSTALLED_APPS += ["django.contrib.contenttypes"]
RAFT_APP = "shop:Shop"
"""


def test_the_threads_of_a_stopped_node_end_before_a_parallel_run_forks(project):
    files = {"settings.py": SETTINGS + RUNNER + SLOW_EXIT, "tests.py": CLASS_DATA}
    files["rows.json"] = '[{"model": "contenttypes.contenttype", "fields": {"model": "row"}}]'

    status, output = project.run(
        ["django", "test", "--parallel=2"], files, DJANGO_SETTINGS_MODULE="settings"
    )

    assert status == 0, output  # Python warns of a fork with threads, and warnings are errors
    assert "the last words" in output


RANDOM_SHOP = f"""{SHOP}
import random

class Lottery(Shop):
    def apply(self, log):
        self.sold = random.getrandbits(60)
"""


def test_a_replay_fails_a_pytest_test_unless_it_opts_out(project):
    tests = """
def test_checked(raft_node):
    raft_node.call(b"1")

def test_exempt(raft_node, monkeypatch):
    monkeypatch.setenv("RAFT_TEST_REPLAY", "0")
    raft_node.call(b"2")
"""
    files = {"shop.py": RANDOM_SHOP, "conftest.py": PLUGIN, "test_it.py": tests}

    _, output = project.run(["pytest", "-q"], files, RAFT_APP="shop:Lottery", RAFT_TEST_REPLAY="1")

    assert "1 failed, 1 passed in" in output
    assert "after command 1, b'1'" in output


def test_a_replay_fails_a_django_test_unless_it_opts_out(project):
    tests = """
from django.test import TestCase, override_settings
from raft.contrib.django import client

class Tests(TestCase):
    def test_checked(self):
        client().call(b"1")

    @override_settings(RAFT_TEST_REPLAY=False)
    def test_exempt(self):
        client().call(b"2")

class WithData(TestCase):
    @classmethod
    def setUpTestData(cls):
        client().call(b"3")

    def test_checked(self):
        client().query(b"")
"""
    settings = f'{SETTINGS}{RUNNER}RAFT_APP = "shop:Lottery"\nRAFT_TEST_REPLAY = True'
    files = {"shop.py": RANDOM_SHOP, "settings.py": settings, "tests.py": tests}

    _, output = project.run(["django", "test"], files, DJANGO_SETTINGS_MODULE="settings")

    assert "FAILED (failures=2)" in output
    assert "after command 1, b'3'" in output
    assert "after command 1, b'1'" in output


def test_django_needs_no_node_to_import_and_check_a_project(project):
    status, output = project.django(APP + RUNNER, RAFT_SOCKET="")

    assert (status, "W002" in output) == (0, False)


def test_django_refuses_the_real_node_without_the_runner(project):
    status, output = project.django(APP)

    assert (status, project.real.commands()) == (1, [])
    assert RUNNER.strip() in output


def test_a_django_project_without_raft_app_gets_one_notice(project):
    status, output = project.django("", is_fresh=False)

    assert (status, len(project.real.commands())) == (0, 4)
    assert output.count("these tests use the real node") == 1


def test_pytest_django_takes_the_application_from_the_settings(project):
    (project.folder / "conftest.py").write_text(PLUGIN)

    status, output = project.django(APP, "pytest", "-p", "pytest_django.plugin", "tests.py")

    assert (status, "2 passed" in output, project.real.commands()) == (0, True, [])
