"""Which edits change the derived name, and which do not.

In the sources, `<a|b>` marks the edit: `a` before it, and `b` after it.
"""

import re

import pytest

from tests.unit.code_name.projects import installed, machine, name_of

STORE = machine()
SHARING = (
    "import logging, threading\nTABLE, LIMIT = {'a': 1}, 5\nlog = logging.getLogger('kv')\n"
    + machine("TABLE['a'], LIMIT, log.info(''), threading.Lock()")
)
# A port of hraftd: the store owns its node, and the service owns the store.
PORT = """
import argparse, json, threading
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
import raft

class Store:
    def __init__(self, folder=""):
        self.folder, self.data, self.lock = folder, {}, threading.Lock()
    def open(self, name):
        self.name = name
        self.raft = raft.open_node(self.folder, self, name, {})
    def get(self, key):
        with self.lock:
            return self.data.get(key)
    def set(self, key, value):
        self.raft.apply(json.dumps([key, value]).encode()).result()
    def remove(self, name):
        self.raft.remove_server(name).result()
    def apply(self, log):
        key, value = json.loads(log.data)
        self.data[key] = value
    def snapshot(self):
        return json.dumps(self.data).encode()
    def restore(self, reader):
        self.data = json.load(reader)

class Handler(BaseHTTPRequestHandler):
    def __init__(self, store, *arguments):
        self.store = store
        super().__init__(*arguments)
    def do_GET(self):
        page = {"value": self.store.get(self.path[<1|2>:]), "all": self.store.data}
        page["title"] = <1|2>
        keys = list(self.store.data)
        keys.sort(reverse=<0|1>)
        self.answer(<200|201>, page)
    def do_POST(self):
        self.store.set(self.path[<1|2>:], self.rfile.read())
        self.server.store.remove(self.path[<1|2>:])
    def answer(self, status, page):
        self.close_connection = <0|1>
        self.wfile.write(json.dumps(page, indent=<1|2>).encode())

class Service:
    def __init__(self, address, store):
        self.address, self.store = address, store
    def start(self):
        self.server = ThreadingHTTPServer(self.address, partial(Handler, self.store))
        self.server.store, self.server.timeout = self.store, <1|2>
        thread = threading.Thread(target=self.server.serve_forever)
        thread.daemon = <0|1>
        thread.start()

def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--port", default=<80|81>)
    options = parser.parse_args()
    store = Store(options.folder)
    store.open(options.name)
    Service(("<a|b>", options.port), store).start()

if __name__ == "__main__":
    main()
"""
FLASK = """
from dataclasses import dataclass, field
import raft, webkit
from raft.state import StateMachine, command

class SoldOut(Exception): pass

@dataclass
class Order:
    count: int

@dataclass
class Store(StateMachine):
    orders: list[Order] = field(default_factory=list)
    @command
    def add(self, order: Order) -> None:
        if order.count > 3:
            raise SoldOut
        self.orders.append(order)

def create_app():
    app, shop = webkit.App(), Store.connect(raft.embed(Store, <"a"|"b">))
    app.config["TITLE"] = <1|2>

    @app.errorhandler(SoldOut)
    def sold_out(error):
        error.code = <409|410>

    @app.post("/<a|b>")
    def buy():
        order = Order(<1|2>)
        order.count += <1|2>
        shop.add(order)
    return app
"""
# Django's modules are imported lazily, so that they need no configuration.
DJANGO = """
lazy from django.apps import apps
lazy from django.conf import settings
lazy from django.utils import timezone
lazy from django.utils.module_loading import import_string
lazy from sales.models import Customer
RULES = []
def rule(function): RULES.append(function)
"""
CUSTOMER = """
from django.conf import settings
from django.db import models
class Stamped(models.Model): pass
class Customer(Stamped):
    class Tier(models.TextChoices):
        GOLD = "gold"
    BASE = 1
    FEES = {"gold": BASE}
    name = models.TextField()
    def get_absolute_url(self): return settings.SITE_URL + "/a"
def rename():
    customer = Customer.objects.get()
    customer.name = "a"
"""
READY = "class Config:\n def ready(self): from . import rules"
RULE = "from kv import rule\n@rule\ndef fee(): return 1"


def site(result, settings="", models=CUSTOMER, **files):
    """Return a Django project, with more files for its application."""
    return {
        "kv.py": DJANGO + machine(result),
        "conf.py": f"OWN = ['sales.apps.Config']\nINSTALLED_APPS = ['raft'] + OWN\n{settings}",
        "sales/models.py": f"raise ImportError\n{models}",
    } | {f"sales/{name}.py": source for name, source in files.items()}


HARMLESS = {
    "the rest of a class whose members are used": site(
        "Customer.Tier.GOLD, Customer.FEES",
        "SITE_URL = '<a|b>'",
        CUSTOMER.replace('a"', '<a|b>"'),
    ),
    "a setting with another prefix": site("getattr(settings, 'SHOP_' + log)", "HOST = <1|2>"),
    "a time zone that nothing uses": site("settings.A", "A = 1\nTIME_ZONE = '<a|b>'"),
    "the rest of an installed application": site(
        "RULES", apps=READY + "\n title = <1|2>", rules=RULE + "\ndef view(): return <1|2>"
    ),
    "a module that a text resembles": {
        "kv.py": machine("'views', 'shop.views', 'views.json'"),
        "views.py": "from kv import Store\nStore(<1|2>)",
        "shop/views.py": "A = <1|2>",
    },
    "the views in main.py": {
        "kv.py": STORE,
        "main.py": "from kv import Store\nimport views\nstore = Store(3)\nTITLE = <1|2>",
        "views.py": "from main import <TITLE|store>",
    },
    "a script or a test beside the machine": {
        "kv.py": STORE,
        "recover.py": "from kv import Store\nStore(<1|2>)",
        "test_kv.py": "from kv import Store\nStore.rate = <1|2>",
    },
    "a comment": {"kv.py": "<|# import this>" + machine("1 <|# one>")},
    "docstrings": {"kv.py": "'<a|b>'\ndef f():\n    <|'Return 1.'>\n    return 1" + machine("f()")},
    "layout": {"kv.py": "<|\n\n>" + machine("<['a', 16]|[\n\"a\",\n0x10,\n]>")},
    "a new view": {"kv.py": STORE + "<|def view(): return Store().data>"},
    "a view's import": {"kv.py": "from os import sep<|, name>" + machine("sep")},
    "a view's constant": {"kv.py": "PAGE = <1|2>" + STORE},
    "a view that reads a table": {"kv.py": SHARING + "def view(): return TABLE.get(<1|2>)"},
    "a view that changes a copy": {
        "kv.py": SHARING + "def view():\n    rows = dict(TABLE)\n    rows['b'] = <1|2>"
    },
    "a namesake of a comprehension's variable": {
        "kv.py": SHARING
        + "def view(): return [each for each in TABLE.values()]\n"
        + "def page(rows): return [each.append(<1|2>) for each in rows]"
    },
    "a view that counts on": {"kv.py": SHARING + "def view():\n    n = LIMIT\n    n += <1|2>"},
    "logging": {"kv.py": SHARING + "log.info('<a|b>')\nlog.setLevel(<0|'NOTSET'>)"},
    "a namesake in a view": {"kv.py": SHARING + "def view(TABLE): TABLE['a'] = <1|2>"},
    "a namesake of a local variable": {"kv.py": "log = <1|2>" + machine("log")},
    "a namesake in another file": {
        "kv.py": "import views" + SHARING.replace("import", "\nimport", 1),
        "views.py": "TABLE = {}\nTABLE['a'] = <1|2>\nclass Store: a = <1|2>",
    },
    "the arguments of the node": {
        "kv.py": STORE + "def main():\n    import raft\n    raft.open_node('<a|b>', Store())"
    },
    "the views of a port": {"kv.py": PORT},
    "the views of a web application": {"kv.py": FLASK} | installed("webkit", "<1.0|2.0>"),
    "another model": {
        "kv.py": "from models import Status" + machine("Status.OPEN"),
        "models.py": "class Status: OPEN = 1\nclass Sale:\n    status = Status.OPEN\n    a = <1|2>",
    },
    "the writes of a view to objects that mention an enum": {
        "kv.py": "import enum\nclass Status(enum.Enum): OPEN = 1"
        + machine("Status.OPEN")
        + "def view(form): form.add(Status.OPEN).title = <1|2>\n"
        + "def page():\n rows = [{'status': Status.OPEN}]\n rows[0]['title'] = <1|2>"
    },
    "another setting": {
        "kv.py": "import settings" + machine("settings.LIMIT, getattr(settings, 'MORE', 0)"),
        "settings.py": "LIMIT = 1\ntry: from local import *\nexcept ImportError: pass",
        "<local|none>.py": "ALLOWED_HOSTS = ['<a|b>']",
    },
    "a package's __getattr__, beside the module that is used": {
        "kv.py": "from shop import rules" + machine("rules.A"),
        "shop/__init__.py": "def __getattr__(name): raise AttributeError(<1|2>)",
        "shop/rules.py": "A = 1",
    },
    "a module that only a view imports": {
        "kv.py": STORE + "def view(): import reports",
        "reports.py": "from kv import Store\nTITLE = <1|2>",
    },
    "a package's patch level": {"kv.py": "import pack" + machine("pack.helper")}
    | installed("pack", "1.2.<3|4>"),
    "a package that only views use": {"kv.py": "import pack\nview = pack.helper" + STORE}
    | installed("pack", "<1|2>.0"),
    "time zones that nothing uses": {"kv.py": STORE} | installed("tzdata", "<2026|2027>.1"),
}

RULES = {"rules.py": "def price(): return <1|2>"}
EFFECTIVE = {
    "a module that a text names": {"kv.py": machine("__import__('rules').price()")} | RULES,
    "a module in a table of texts": {
        "kv.py": "import importlib\nT = {'a': 'rules'}" + machine("importlib.import_module(T[log])")
    }
    | RULES,
    "a function that a text names": {"kv.py": machine("log.load('rules:price')")} | RULES,
    "a function that a setting names": site("import_string(settings.A)", "A = 'rules.price'")
    | RULES,
    "a model that a text names": site(
        "apps.get_model('sales', 'Customer').BASE", models=CUSTOMER.replace("= 1", "= <1|2>")
    ),
    "a rule that an application registers": site(
        "RULES", apps=READY, rules=RULE.replace("1", "<1|2>")
    ),
    "an application that stops registering": site(
        "RULES", apps=READY.replace("from . import rules", "<from . import rules|pass>"), rules=RULE
    ),
    "a rule beside the models": site("RULES", models=RULE.replace("1", "<1|2>")),
    "an argument in main.py": {"kv.py": STORE, "main.py": "import kv\nkv.Store(<1|2>)"},
    "a factory that a setting names": site(
        "1", "RAFT_APP = 'sales.node:make'", node="import kv\ndef make(): return kv.Store(<1|2>)"
    ),
    "a handler in app.py": {
        "kv.py": DJANGO + machine("RULES"),
        "app.py": RULE.replace("1", "<1|2>"),
    },
    "a setting with a prefix": site("getattr(settings, 'SHOP_' + log)", "from base import *")
    | {"base.py": "SHOP_FEE = <1|2>"},
    "a setting in an f-string": site("getattr(settings, f'SHOP_{log}')", "SHOP_FEE = <1|2>"),
    "TIME_ZONE": site("timezone.localdate(log)", "TIME_ZONE = '<a|b>'"),
    "USE_TZ": site("timezone.localdate(log)", "<|USE_TZ = False>"),
    "a nested class": site("Customer.Tier.GOLD", models=CUSTOMER.replace('= "gold"', "= <1|2>")),
    "a constant that a member reads": site("Customer.FEES", models=CUSTOMER.replace("1", "<1|2>")),
    "a member that its class sets": site(
        "Customer.A", models="class Customer(Model):\n A = 1\n def f(cls): cls.A = <1|2>"
    ),
    "a member that its class changes": site(
        "Customer.A", models="class Customer(Model):\n A = []\n def f(self): self.A.append(<1|2>)"
    ),
    "a member that the body of its class changes": site(
        "Customer.A", models="class Customer(Model):\n A = []\n A.append(<1|2>)"
    ),
    "another member of an enum": {
        "kv.py": "import enum\nclass Base(enum.Enum): pass\n"
        "class Tier(Base):\n A = <1|2>\n B = enum.auto()" + machine("Tier.B")
    },
    "apply": {"kv.py": machine("<1|2>")},
    "an import in a function": {
        "kv.py": "def f():\n from rules import price\n return price" + machine("f()")
    }
    | RULES,
    "an import in a class": {
        "kv.py": "class Fees:\n from rules import price" + machine("Fees.price()")
    }
    | RULES,
    "an import in the machine's class": {
        "kv.py": machine("self.rules.price()").replace("rate = 1", "import rules")
    }
    | RULES,
    "a constant that a class computes from its import": {
        "kv.py": "class Fees:\n import rules as r\n A = r.price()" + machine("Fees.A")
    }
    | RULES,
    "a module's __getattr__": {
        "kv.py": "from api import price" + machine("price()"),
        "api.py": "def __getattr__(name):\n import rules\n return getattr(rules, name)",
    }
    | RULES,
    "a lazy import": {"kv.py": "lazy import rules" + machine("rules.price()")} | RULES,
    "a module as a whole": {"kv.py": "import rules" + machine("getattr(rules, log)")} | RULES,
    "a package as a whole": {
        "kv.py": "import shop.rules" + machine("vars(shop)"),
        "shop/rules.py": RULES["rules.py"],
    },
    "globals()": {"kv.py": "def price(): return <1|2>" + machine("globals()[log]")},
    "a write to globals()": {"kv.py": "A = 1\nglobals()['A'] = <1|2>" + machine("A")},
    "a relative import": {
        "kv.py": "from shop.api import price" + machine("price()"),
        "shop/api/__init__.py": "from ..price import price",
        "shop/price.py": RULES["rules.py"],
    },
    "a namesake of a standard module": {
        "kv.py": "import this" + machine("this.A"),
        "this.py": "A = <1|2>",
    },
    "files that swap their contents": {
        "kv.py": "import one, two" + machine("one.A - two.A"),
        "one.py": "A = <1|2>",
        "two.py": "A = <2|1>",
    },
    "the order of definitions": {"kv.py": "A = <1|2>\nA = <2|1>" + machine("A")},
    "a quoted annotation": {
        "kv.py": "class Row: a = <1|2>\ndef f(a: 'list[Row]'): pass" + machine("f")
    },
    "a variable that a function sets": {
        "kv.py": "def setup(a):\n global A\n A = a\nsetup(<1|2>)" + machine("A")
    },
    "a variable that another module sets": {
        "kv.py": "A = 1" + machine("A") + "import plugin",
        "plugin.py": "import kv\nkv.A = <1|2>",
    },
    "a setting of this host": {
        "kv.py": "import settings" + machine("settings.LIMIT"),
        "settings.py": "LIMIT = 1\nfrom local import *",
        "local.py": "<|LIMIT = 2>",
    },
    "an attribute of the instance": {
        "kv.py": STORE + "def tune(it): it.rate = <1|2>\ndef main(): tune(Store())"
    },
    "a table behind a parameter": {
        "kv.py": "from util import fill\nT = {}\ndef main(): fill(T)" + machine("T"),
        "util.py": "def fill(table): table['a'] = <1|2>",
    },
    "a table that is passed to a function from a list": {
        "kv.py": "from util import fill\nT = {}\nfor step in [fill]: step(T)" + machine("T"),
        "util.py": "def fill(table): table['a'] = <1|2>",
    },
    "a table that is changed through a list": {
        "kv.py": "T = {}\ndef main():\n tables = []\n tables.append(T)\n tables[0]['a'] = <1|2>"
        + machine("T")
    },
    "an argument of a method that changes a table": {
        "kv.py": "T = {}" + machine("T") + "import plugin",
        "plugin.py": "from util import Setup\nsetup = Setup()\nsetup.fill(<1|2>)",
        "util.py": "from kv import T\nclass Setup:\n def fill(self, a): T['a'] = a",
    },
    "an argument of the constructor": {"kv.py": STORE + "A = <1|2>\ndef main(): return Store(A)"},
    "the default of an option": {
        "kv.py": STORE + "def main():\n import argparse\n parser = argparse.ArgumentParser()\n"
        " parser.add_argument('--max-len', default=<1|2>)\n Store(parser.parse_args().max_len)"
    },
    "an argument of a class method": {
        "kv.py": STORE + "    @classmethod\n    def of(cls, a): return cls(a)\nStore.of(<1|2>)"
    },
    "a registered function": {
        "kv.py": """
T = {}
def handles(name):
    def register(function): T[name] = function
    return register
@handles("a")
def handle(): return <1|2>
"""
        + machine("T")
    },
    "an overload": {
        "kv.py": "import functools\n@functools.singledispatch\ndef f(a): pass\n"
        "@f.register(int)\ndef _(a): return <1|2>" + machine("f(1)")
    },
    "a registered subclass": {
        "kv.py": "T = []\nclass Rule:\n def __init_subclass__(cls): T.append(cls)\n"
        "class Tax(Rule): a = <1|2>" + machine("T")
    },
    "a listed subclass": {
        "kv.py": "class Rule: pass\nclass Tax(Rule): a = <1|2>" + machine("Rule.__subclasses__()")
    },
    "a listed subclass in a plugin": {
        "kv.py": "class Rule: pass" + machine("Rule.__subclasses__()") + "import plugin",
        "plugin.py": "from kv import Rule\nclass Tax(Rule): a = <1|2>",
    },
    "a method that a plugin replaces": {
        "kv.py": "class Rule: pass" + machine("Rule") + "import plugin",
        "plugin.py": "from kv import Rule\nRule.price = lambda: <1|2>",
    },
    "the order of plugins": {
        "kv.py": "T = []" + machine("T") + "import <one, two|two, one>",
        "one.py": "from kv import T\nT.append(1)",
        "two.py": "from kv import T\nT.append(2)",
    },
    "a library's setting": {
        "kv.py": "import pack\npack.helper.precision = <1|2>" + machine("pack.helper()")
    }
    | installed("pack", "1.0"),
    "a package's version": {"kv.py": "import pack" + machine("pack.helper")}
    | installed("pack", "1.<2|3>.0"),
    "a package with another name than its module": {"kv.py": "import yml" + machine("yml.helper")}
    | installed("PyYML", "<5|6>.0", "yml"),
    "a package in a namespace": {"kv.py": "from corp import tax" + machine("tax.helper")}
    | installed("corp_tax", "<5|6>.0", "corp/tax"),
    "a package that was installed from a checkout": {
        "kv.py": "import pack" + machine("pack.A"),
        "site-packages/pack-1.0.dist-info/direct_url.json": '{"dir_info": {}}',
    }
    | installed("pack", "1.0", source="A = <1|2>"),
    "an installed application": {
        "site-packages/kv.py": "import rules" + machine("rules.price()"),
        "site-packages/rules.py": RULES["rules.py"],
        "site-packages/app-1.0.dist-info/RECORD": "kv.py,,\nrules.py,,\n",
    },
    "time zones": {"kv.py": "import zoneinfo" + machine("zoneinfo.ZoneInfo")}
    | installed("tzdata", "2027.<1|2>"),
    **{
        f"the {kind} of a SQLiteFSM": {
            "kv.py": f"""
import functools, raftsqlite
def apply(db, command, rate=1): return {"<1|2>" if kind == "function" else 1}
def create(db): return {"<1|2>" if kind == "migration" else 1}
class Rules:
    def run(self, db, command): return {"<1|2>" if kind == "method" else 1}
def make(): return raftsqlite.SQLiteFSM("data", {apply}, migrations=[create])
"""
        }
        for kind, apply in {
            "function": "apply",
            "migration": "apply",
            "method": "Rules().run",
            "partial": "functools.partial(apply, rate=<1|2>)",
            "lambda": "lambda db, command: <1|2>",
        }.items()
    },
}


@pytest.fixture(autouse=True)
def settings_module(monkeypatch):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "conf")


def names_around_edit(folder, files):
    def choose(text, side):
        return re.sub(r"<([^<>|]*)\|([^<>|]*)>", lambda found: found[side], text)

    versions = [{choose(name, i): choose(text, i) for name, text in files.items()} for i in (1, 2)]
    assert versions[0] != versions[1]
    names = [name_of(folder, each) for each in versions]
    assert [each.unseen for each in names] == [(), ()]
    return names


@pytest.mark.parametrize("edit", HARMLESS)
def test_a_harmless_edit_keeps_the_name(tmp_path, edit):
    before, after = names_around_edit(tmp_path, HARMLESS[edit])

    assert before == after


@pytest.mark.parametrize("edit", EFFECTIVE)
def test_an_edit_that_can_change_a_result_changes_the_name_and_a_part(tmp_path, edit):
    before, after = names_around_edit(tmp_path, EFFECTIVE[edit])

    assert before.name != after.name
    assert before.parts != after.parts
