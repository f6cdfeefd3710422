"""An outbox, for writes from a Django transaction that must never be lost.

Call `Purchase.objects.create(item="tea")` in the transaction, and run `send_purchases` from one
periodic job.
"""

from uuid import uuid4

from django.db import models

from examples.outbox.store import Store
from raft.contrib.django import client


class Purchase(models.Model):
    """A purchase that has not reached the cluster yet, or that the cluster has refused."""

    key = models.UUIDField(default=uuid4)
    item = models.TextField()
    refusal = models.TextField(null=True)


def send_purchases() -> None:
    """Send the waiting purchases in order, and delete those that succeed."""
    for row in Purchase.objects.filter(refusal=None).order_by("pk"):
        try:
            Store.connect(client()).buy_once(str(row.key), row.item)
        except ValueError as error:  # sold out. Other errors leave the row for the next run
            row.refusal = str(error)
            row.save()
        else:
            row.delete()
