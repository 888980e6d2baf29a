"""The site's effects: rows, which a failover can lose, and notes in a file, which it cannot."""

import os
import time
from pathlib import Path

from django.db import models, transaction


class Effect(models.Model):
    """No constraint prevents a second row, so that the oracle would see it."""

    kind: models.TextField[str, str] = models.TextField()
    number: models.BigIntegerField[int, int] = models.BigIntegerField()

    class Meta:
        db_table = "effects"


def note(kind: str, number: int) -> None:
    with Path(os.environ["NOTES"]).open("a", encoding="utf-8") as file:
        file.write(f"{kind} {number} {time.time()}\n")


def insert(kind: str, number: int) -> None:
    """Insert a row, and write a note once the server has confirmed the commit."""
    Effect(kind=kind, number=number).save()
    transaction.on_commit(lambda: note(kind, number))
