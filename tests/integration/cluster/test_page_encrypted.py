"""Test the admin web page as it is deployed: behind HTTPS and a proxy, and with certificates."""

import os
import re
import shutil
from contextlib import ExitStack

import pytest
from flask import Flask
from werkzeug.middleware.dispatcher import DispatcherMiddleware

from benchmarks.harness.nginx import NGINX, run_nginx
from benchmarks.harness.processes import Processes
from examples.ports import free_address
from raft import Configuration, Raft, RaftClient, Server
from raft.contrib.web import make_page
from raft.endpoint import Endpoint
from raft.shared import Shared, SharedMachine
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import fast_config, wait_for
from raft.transport import TLSTransport
from tests.integration.cluster import page_forms
from tests.integration.cluster.browser import PROGRAM, Browser, served, wait_longer
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.integration.cluster.page_login import TOKEN, log_in, press
from tests.unit.transport.certificates import Authority

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


def start(stack, name, contexts):
    """Start a node with a certificate, and return it with its address."""
    store, transport = InmemStore(), TLSTransport("127.0.0.1:0", ssl_context=contexts)
    wait_longer(config := fast_config(name))
    node = Raft(config, SharedMachine(), store, store, InmemSnapshotStore(), transport)
    stack.callback(lambda: node.shutdown().result(WAIT_TIMEOUT))
    return node, transport.local_addr()


@pytest.fixture
def client(stack, authority):
    """A TCP client with a certificate, of a cluster whose only server is n1."""
    node, address = start(stack, "n1", own := authority.contexts("n1"))
    node.bootstrap_cluster(Configuration([Server("n1", address)])).result(WAIT_TIMEOUT)
    wait_for(node.is_ready)
    port = f"tcp://{free_address()}"
    stack.enter_context(Endpoint(node, port, tls=own, authorize=["web"]))
    return stack.enter_context(RaftClient(port, tls=authority.contexts("web"), authorize=["n1"]))


def test_the_page_adds_only_a_server_with_the_right_certificate(
    stack, authority, client, tmp_path, monkeypatch
):
    visitor = make_page(client, token=TOKEN).test_client()
    assert "Its certificate expires in " in log_in(visitor)

    def add(contexts, name="n2"):
        _, address = start(stack, name, contexts)
        return page_forms.words(press(visitor, "add", id="n2", address=address, nonvoter="on"))

    with monkeypatch.context() as patch:
        patch.setattr("raft.contrib.web.actions._ANSWER_TIMEOUT", 0.01)
        foreign = Authority(tmp_path, "other").contexts("n2", trust=authority)
        assert re.match("This attempt had no effect: .* TLS handshake .* failed", add(foreign))
    assert "does not name server n2: it names n3" in add(authority.contexts("n3"), "n3")
    assert len(client.get_configuration().servers) == 1

    assert add(authority.contexts("n2")).startswith("n2 is now a non-voter.")
    assert "n2 is now a voter." in press(visitor, "promote", id="n2")


def start_https_proxy(stack, authority, target):
    """Start nginx with its defaults, which name the target as the Host. Return its URL."""
    processes, address = Processes("page-", ""), free_address()
    stack.callback(shutil.rmtree, processes.folder)
    stack.callback(processes.stop)
    certificate, key = authority.issue("proxy")
    site = (
        f"server {{ listen {address} ssl; ssl_certificate '{certificate}';"
        f" ssl_certificate_key '{key}'; location / {{ proxy_pass {target}; }} }}"
    )
    run_nginx(processes, site, address)
    return f"https://{address}"


@pytest.mark.timeout(120)
@pytest.mark.skipif(
    not (NGINX and PROGRAM) and "CI" not in os.environ, reason="needs nginx and Chromium"
)
def test_an_operator_works_with_a_mounted_page_behind_https(stack, authority, client, tmp_path):
    run = (
        Shared(client, timeout=WAIT_TIMEOUT).durable(lambda: 1, name="sell").using(id="tea").start()
    )
    app = Flask(__name__)
    app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {"/cluster": make_page(client, token=TOKEN)})
    home = start_https_proxy(stack, authority, stack.enter_context(served(app))) + "/cluster"
    browser = stack.enter_context(Browser(tmp_path / "profile"))
    browser.ask("Security.setIgnoreCertificateErrors", ignore=True)  # of the test's authority

    def wait_until_shown(text):
        is_shown = f"document.querySelector('main').textContent.includes({text!r})"
        browser.wait_for(f"document.readyState == 'complete' && {is_shown}")

    def enter_token():
        browser.click("[name=token]")
        browser.write(TOKEN)
        browser.press("Enter")

    browser.open(home)
    enter_token()
    wait_until_shown("n1 has been leader")
    (cookie,) = browser.ask("Network.getCookies")["cookies"]
    assert (cookie["secure"], cookie["httpOnly"]) == (True, True)

    browser.ask("Page.navigate", url=f"{home}/runs?find=tea")
    wait_until_shown("sell: tea")
    browser.run("update().then(() => update = async () => {})")  # it would notice the logout
    browser.run("fetch('../logout', {method: 'POST', body: new FormData(document.forms[0])})")
    browser.click("button.destroys")
    wait_until_shown("You are logged out")
    assert run.look().state == "ready"

    enter_token()
    wait_until_shown("sell: tea")
    browser.click("button.destroys")
    wait_until_shown("Cancelled run tea.")
    assert browser.run("location.href") == f"{home}/runs/{run.number}"
