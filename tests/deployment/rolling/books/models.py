"""Each effect is a row. No constraint prevents a second one, so that the oracle would see it."""

import os

from django.db import models

import coterie
from coterie.django import db


class Effect(models.Model):
    kind = models.TextField()
    number = models.BigIntegerField()
    version = models.TextField()
    process = models.TextField()


def insert(kind: str, number: int) -> None:
    process = os.environ["PROCESS"]
    Effect.objects.create(kind=kind, number=number, version=coterie.__version__, process=process)


@db.transaction
def effect(kind: str, number: int) -> None:
    insert(kind, number)
