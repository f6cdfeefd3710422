"""Logs in to the admin web page with a token, and posts its actions."""

from flask.testing import FlaskClient

TOKEN = "a token of operators"
HOST = "http://localhost"
ADD = "taken = (window.taken || 0) + 1"
NASTY = f'"><script>{ADD}</script><img src="x:" onerror="{ADD}">'


def log_in(visitor: FlaskClient, token: str = TOKEN) -> str:
    visitor.post("/login", data={"token": token}, headers={"Origin": HOST})
    return visitor.get("/").text


def press(visitor: FlaskClient, action: str, **data: str) -> str:
    """Press a button of the page; return the page after it."""
    headers = {"Origin": HOST}
    return visitor.post(f"/do/{action}", data=data, headers=headers, follow_redirects=True).text
