"""The tables have no unique constraint that would hide a repeated transaction."""

from django.db import models


class Job(models.Model):
    """Written in the transaction that starts a task, so this table lists the committed tasks."""

    name = models.TextField()


class Payment(models.Model):
    job = models.TextField()
