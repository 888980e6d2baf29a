"""Django models for Coterie's SQL tables, whose schema is described in `_core/sql/schema.py`.

The tables are declared as models so that Django's tests empty them.
"""

from typing import ClassVar, Self

from django.db import models
from django.db.models.signals import post_save
from django.dispatch import receiver


class _NotDumped(models.Manager[models.Model]):
    """The default manager, which `dumpdata` uses. It has no rows."""

    def get_queryset(self) -> models.QuerySet[models.Model]:
        return super().get_queryset().none()


class _Table(models.Model):
    """A table whose rows refer to one engine. In a copy of the site they would stop or repeat work."""

    dumped = _NotDumped()
    objects: ClassVar[models.Manager[Self]] = models.Manager()

    class Meta:
        abstract = True


class Step(_Table):
    """The record of a transaction that has committed or was abandoned."""

    step_key = models.CharField(max_length=150, primary_key=True)
    source = models.CharField(max_length=150)
    owner = models.TextField(null=True)
    result = models.BinaryField(null=True)
    failure = models.BinaryField(null=True)
    check_at = models.BigIntegerField(db_index=True)

    class Meta:
        default_permissions = ()


class Outbox(_Table):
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


class Engine(_Table):
    """The record of the engine that drains the outbox."""

    source = models.CharField(max_length=150, primary_key=True)
    engine_id = models.CharField(max_length=150)
    url = models.TextField(null=True)

    class Meta:
        default_permissions = ()


@receiver(post_save, sender=Engine)
def _forget_loaded_engine(*, instance: Engine, raw: bool, using: str, **_: object) -> None:
    """Drop a row that `loaddata` brings, as from `dumpdata --all`. A node records its own again."""
    if raw:
        Engine.objects.using(using).filter(pk=instance.pk).delete()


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
