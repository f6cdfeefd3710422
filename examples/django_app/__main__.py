"""Run the application on three hosts, all on this machine."""

from examples.hosts import run

run(
    "waitress",
    "--listen={http}",
    "--threads=32",
    "examples.django_app.wsgi:application",
    hint="Open /live on one host, then make a change on another.",
)
