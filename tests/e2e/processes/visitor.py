"""A visitor of the example web applications."""

import re
import time
import urllib.error
import urllib.parse
import urllib.request
from http.cookiejar import CookieJar

from examples.hosts import Host
from tests.e2e.processes.web import WAIT_TIMEOUT


class Visitor:
    """A browser: keeps cookies, and sends what a form has hidden."""

    def __init__(self) -> None:
        cookies = urllib.request.HTTPCookieProcessor(CookieJar())
        self._open = urllib.request.build_opener(cookies).open

    def look(self, host: Host) -> str:
        """Return the page, as soon as there is one."""
        until = time.monotonic() + WAIT_TIMEOUT
        while True:
            try:
                with self._open(f"http://{host.http}/", timeout=WAIT_TIMEOUT) as answer:
                    return str(answer.read(), "utf-8")
            except urllib.error.URLError:
                if time.monotonic() > until:
                    raise
                time.sleep(0.05)

    def send(self, host: Host, path: str, **fields: str) -> str:
        """Send a form of the page; return the page after it."""
        hidden = re.findall(
            r'type="hidden" name="(csrf\w+|operation)" value="(.*?)"', self.look(host)
        )
        data = urllib.parse.urlencode(dict(hidden) | fields).encode()
        with self._open(f"http://{host.http}/{path}", data, WAIT_TIMEOUT) as answer:
            return str(answer.read(), "utf-8")
