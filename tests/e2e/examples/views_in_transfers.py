"""Post to the manual's views while leadership moves back and forth, and print the statuses.

Usage: python -m tests.e2e.examples.views_in_transfers readme|flask|django FOLDER [RELEASE]

It runs in a process of its own, because Django's settings are global.
"""

import json
import os
import re
import sys
import threading
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path
from types import ModuleType

from examples.ports import free_address
from raft import Config, ExactlyOnce, open_node
from raft.endpoint import Endpoint
from raft.testing.cluster import wait_for

ROOT = Path(__file__).parents[3]
TIMEOUT = 30.0
TRANSFERS = 6
REQUESTS_BETWEEN_TRANSFERS = 40


def load(page, path):
    """Import the block of a page that begins with this path as a comment."""
    name = Path(path).stem
    module = sys.modules[name] = ModuleType(name)
    block = re.search(rf"```python\n# {path}\n(.*?)```", (ROOT / page).read_text(), re.S)
    exec(block[1], vars(module))
    return module


def readme_site():
    """Return the class of the state machine, and a function that posts to the view."""
    counter, app = load("README.md", "counter.py"), load("README.md", "web.py").app
    return counter.Counter, lambda: app.test_client().post("/add").status_code


def flask_site():
    shop, app = load("docs/servers.md", "shop.py"), load("docs/servers.md", "web.py").app
    return shop.Shop, lambda: app.test_client().post("/sell").status_code


def django_site():
    import django
    from django.conf import settings
    from django.test import Client
    from django.urls import path

    settings.configure(
        ROOT_URLCONF="views", MIDDLEWARE=["raft.contrib.django.errors"], ALLOWED_HOSTS=["*"]
    )
    django.setup()
    shop, views = load("docs/servers.md", "shop.py"), load("docs/servers.md", "sales/views.py")
    views.urlpatterns = [path("sell", views.sell)]
    return shop.Shop, lambda: Client().post("/sell").status_code


def main(framework, folder, release=""):
    os.environ["RAFT_SOCKET"] = socket = f"{folder}/raft.sock"
    machine, post = {"readme": readme_site, "flask": flask_site, "django": django_site}[framework]()
    members = {name: free_address() for name in ("n1", "n2", "n3")}
    statuses, is_over = [], threading.Event()

    def keep_posting():
        while not is_over.is_set():
            statuses.append(post())

    def wait_for_requests():
        count = len(statuses) + REQUESTS_BETWEEN_TRANSFERS
        wait_for(lambda: len(statuses) >= count, TIMEOUT, "requests")

    with ExitStack() as stack:
        nodes = {}
        for name in members:
            config = Config(release=release, heartbeat_timeout=3.0, election_timeout=3.0)
            fsm = ExactlyOnce(machine())
            node = open_node(f"{folder}/{name}", fsm, name, members, config=config)
            nodes[name] = stack.enter_context(node)
        wait_for(lambda: all(node.is_ready() for node in nodes.values()), TIMEOUT)
        source = nodes["n1"].leader_with_id()[1]
        target = next(name for name in members if name != source)
        stack.enter_context(closing(Endpoint(nodes[source], socket)))
        for _ in range(4):
            thread = threading.Thread(target=keep_posting)
            thread.start()
            stack.callback(thread.join)
        stack.callback(is_over.set)
        for _ in range(TRANSFERS):
            wait_for_requests()
            nodes[source].leadership_transfer_to_server(target, members[target]).result(TIMEOUT)
            source, target = target, source
        wait_for_requests()
    print(json.dumps(Counter(statuses)))


if __name__ == "__main__":
    main(*sys.argv[1:])
