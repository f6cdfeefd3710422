"""Drive headless Chromium through the DevTools protocol, for tests of the admin web page."""

import base64
import json
import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any

from flask import Flask
from werkzeug.serving import make_server

from raft import Config
from raft.testing.cluster import SCALE, wait_for

PROGRAM = shutil.which("chromium") or shutil.which("google-chrome")
_OPTIONS = ["--headless", "--disable-gpu", "--no-first-run", "--disable-background-networking"]
# Chromium takes requests from descriptor 3 and answers at 4, each with a zero byte after it.
_SHELL = 'exec "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1'


def wait_longer(config: Config) -> None:
    """Let no election come of a browser that takes all processors for a while."""
    config.heartbeat_timeout = config.election_timeout = config.leader_lease_timeout = 1.0 * SCALE


@contextmanager
def served(page: Flask) -> Iterator[str]:
    server = make_server("127.0.0.1", 0, page)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield f"http://127.0.0.1:{server.port}/"
    finally:
        server.shutdown()
        server.server_close()


class Browser:
    """One page of a browser; use it with `with`. The test's own time limit bounds all calls."""

    is_sure = True
    """What the user answers when the page asks for a confirmation."""

    def __init__(self, profile: Path) -> None:
        assert PROGRAM is not None, "Chromium is missing"
        # Chromium does not start as root otherwise.
        options = [*_OPTIONS, *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        options += ["--remote-debugging-pipe", f"--user-data-dir={profile}"]
        self._process = subprocess.Popen(
            ["sh", "-c", _SHELL, "sh", PROGRAM, *options],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        self._numbers = count(1)
        self._session: dict[str, str] = {}
        self._unread = b""
        self.questions: list[str] = []  # that the page has asked
        target = self.ask("Target.createTarget", url="about:blank")["targetId"]
        attached = self.ask("Target.attachToTarget", targetId=target, flatten=True)
        self._session = {"sessionId": attached["sessionId"]}
        self.ask("Page.enable")
        self.ask("Emulation.setFocusEmulationEnabled", enabled=True)
        self.ask("Emulation.setScrollbarsHidden", hidden=True)

    def __enter__(self) -> Browser:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.communicate()

    def ask(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Send a request, and return its answer."""
        number = self._send(method, parameters)
        while (answer := self._read()).get("id") != number:
            if answer.get("method") == "Page.javascriptDialogOpening":
                self.questions.append(answer["params"]["message"])
                self._send("Page.handleJavaScriptDialog", {"accept": self.is_sure})
        assert "error" not in answer, answer["error"]
        result: dict[str, Any] = answer["result"]
        return result

    def _send(self, method: str, parameters: dict[str, Any]) -> int:
        number = next(self._numbers)
        request = {"id": number, "method": method, "params": parameters} | self._session
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(request).encode() + b"\0")
        self._process.stdin.flush()
        return number

    def _read(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        while b"\0" not in self._unread:
            data = os.read(self._process.stdout.fileno(), 1 << 16)
            assert data, "Chromium has ended"
            self._unread += data
        message, _, self._unread = self._unread.partition(b"\0")
        found: dict[str, Any] = json.loads(message)
        return found

    def run(self, script: str) -> Any:
        """Return the value of an expression in the page; a promise is waited for."""
        answer = self.ask(
            "Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True
        )
        assert "exceptionDetails" not in answer, answer["exceptionDetails"]
        return answer["result"].get("value")

    def look(self, width: int, height: int, *, is_dark: bool = False) -> None:
        """Give the window a size, and the user a taste."""
        self.ask(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=False,
        )
        scheme = {"name": "prefers-color-scheme", "value": "dark" if is_dark else "light"}
        self.ask("Emulation.setEmulatedMedia", features=[scheme])

    def open(self, url: str) -> None:
        """Go to a page, and wait until it is there."""
        self.ask("Page.navigate", url=url)
        self.wait_for(f"location.href == {url!r} && document.readyState == 'complete'")

    def wait_for(self, condition: str) -> None:
        """Wait until an expression is true; the page may change meanwhile."""

        def is_true() -> bool:
            try:
                return bool(self.run(f"Promise.resolve({condition}).then(Boolean)"))
            except AssertionError:  # the page was replaced meanwhile
                return False

        wait_for(is_true, what=condition)

    def write(self, text: str) -> None:
        """Type a text where the focus is."""
        self.ask("Input.insertText", text=text)

    def click(self, selector: str, times: int = 1) -> None:
        """Click an element with the mouse. Several clicks go to the same place."""
        element = f"document.querySelector({json.dumps(selector)})"
        box = self.run(f"{element}.scrollIntoView(), {element}.getBoundingClientRect().toJSON()")
        at = {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}
        for kind in ["mousePressed", "mouseReleased"] * times:
            self.ask("Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **at)

    def press(self, key: str) -> None:
        """Press Tab or Enter."""
        code, text = {"Tab": (9, ""), "Enter": (13, "\r")}[key]
        same = {"key": key, "code": key, "windowsVirtualKeyCode": code}
        self.ask("Input.dispatchKeyEvent", type="keyDown", text=text, **same)
        self.ask("Input.dispatchKeyEvent", type="keyUp", **same)

    def picture(self) -> bytes:
        """Return what the window shows, as a PNG file."""
        return base64.b64decode(self.ask("Page.captureScreenshot")["data"])
