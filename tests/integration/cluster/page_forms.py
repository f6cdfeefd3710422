"""Reads the text and the buttons of the admin web page, and submits its forms."""

import html
import re
from typing import Any

from flask.testing import FlaskClient

from raft.client import RaftClient
from raft.contrib.web import make_page
from raft.shared import Run


def operator(client: RaftClient) -> FlaskClient:
    return make_page(client, is_operator=lambda _: True).test_client()


def words(page: str) -> str:
    """Return what a person reads."""
    main = page.partition("<main>")[2].partition("</main>")[0]
    return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", main)).split())


def read(visitor: FlaskClient, path: str | Run[Any], **query: Any) -> str:
    address = path if isinstance(path, str) else f"/runs/{path.number}"
    return words(visitor.get(address, query_string=query, follow_redirects=True).text)


def buttons(page: str) -> list[str]:
    """Return the buttons that change something; those that look dangerous with a `!`."""
    found = re.findall(r'<button( class="destroys")? aria-label="(.*?):', page)
    return [f"{label}!" if destroys else label for destroys, label in found]


def form(page: str, label: str) -> tuple[str, dict[str, str]]:
    """Return where the first form with a button goes, and its fields."""
    text = next(each for each in page.split("<form")[1:] if f'aria-label="{label}:' in each)
    fields = re.findall(r'name="(\w+)" value="(.*?)"', text.partition("</form>")[0])
    return re.findall('action="(.*?)"', text)[0], {n: html.unescape(v) for n, v in fields}


def press(visitor: FlaskClient, page: str, label: str, **more: str) -> str:
    action, fields = form(page, label)
    return words(visitor.post(action, data=fields | more, follow_redirects=True).text)
