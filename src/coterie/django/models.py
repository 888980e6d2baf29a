"""Django models for Coterie's SQL tables, whose schema is described in `_core/sql/schema.py`.

The tables are declared as models so that Django's tests empty them.
"""

from __future__ import annotations

from django.db import models

__all__ = ["Engine", "Outbox", "Run", "Schedule", "Step"]


class Step(models.Model):
    """The record of a transaction that has committed or was abandoned."""

    step_key = models.CharField(max_length=150, primary_key=True)
    source = models.CharField(max_length=150)
    owner = models.TextField(null=True)
    result = models.BinaryField(null=True)
    failure = models.BinaryField(null=True)
    check_at = models.BigIntegerField(db_index=True)

    class Meta:
        default_permissions = ()


class Outbox(models.Model):
    """A run start, an event or a signal that is waiting to be relayed to the engine."""

    id = models.BigAutoField(primary_key=True)
    source = models.CharField(max_length=150)
    token = models.CharField(max_length=150)
    lane = models.CharField(max_length=150)
    subject = models.TextField(null=True)
    body = models.BinaryField(null=True)
    error = models.TextField(null=True)
    retry_at = models.BigIntegerField(db_index=True)

    class Meta:
        default_permissions = ()


class Engine(models.Model):
    """The record of the engine that drains the outbox."""

    source = models.CharField(max_length=150, primary_key=True)
    engine_id = models.CharField(max_length=150)
    url = models.TextField(null=True)

    class Meta:
        default_permissions = ()


class Run(Outbox):
    """Represents the engine's runs in Django's admin and permissions. It has no rows of its own."""

    class Meta:
        proxy = True
        default_permissions = ("view", "change", "delete")
        permissions = (("view_run_arguments", "Can view and search the arguments of runs"),)


class Schedule(Outbox):
    """Represents the engine's schedules in Django's admin and permissions. It has no rows of its own."""

    class Meta:
        proxy = True
        default_permissions = ("view",)
