import os

from django.db import transaction

from coterie.django import app, db

from .models import Order, Payout

BUG = os.environ.get("BUG", "")


@app.task
@(transaction.atomic if BUG == "not_idempotent" else db.transaction(idle_s=2))
def confirm(order_id: int) -> None:
    if Order.objects.filter(id=order_id).update(is_confirmed=True):
        Payout.objects.create(order_id=order_id)
