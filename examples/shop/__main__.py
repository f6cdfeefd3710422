"""Run the shop on three hosts, all on this machine, with three gunicorn workers each."""

from examples.hosts import run

NODE = "examples.shop.database:machine"
WEB = ("gunicorn", "--bind={http}", "--workers=3", "--threads=4", "examples.shop.app:app")

if __name__ == "__main__":
    run(*WEB, node=NODE, hint="Open a host's address to see the requests that you can send.")
