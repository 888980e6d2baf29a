"""Measures how the racing calls have changed a database table.

It compares numbers, booleans and choices. Ids, times and free text differ between any two trials. New rows
cannot be matched by their ids either, so they are counted and summed.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from decimal import Decimal
from functools import cache
from typing import Any

from django.apps import apps
from django.db import connection, models

from .channel import Channel
from .outcomes import Difference, Fact, Value

__all__ = ["Snapshot"]

_NUMBERS = (models.IntegerField, models.DecimalField, models.FloatField)
_DIGITS = 9
"""Numbers are rounded, because the order of floating-point operations changes their last digits."""


@cache
def _models_by_table() -> dict[str, type[models.Model]]:
    found = apps.get_models(include_auto_created=True)
    return {each._meta.db_table.lower(): each for each in found if not each._meta.proxy}


def _is_state(field: models.Field[Any, Any]) -> bool:
    return bool(field.choices) or isinstance(field, models.BooleanField)


def _compared_fields(model: type[models.Model]) -> Iterator[models.Field[Any, Any]]:
    generic_keys = {getattr(each, "fk_field", "") for each in model._meta.private_fields}
    for field in model._meta.local_concrete_fields:
        is_id = field.primary_key or field.is_relation or field.name in generic_keys
        if not is_id and (_is_state(field) or isinstance(field, _NUMBERS)):
            yield field


def _value_of(field: models.Field[Any, Any], stored: object) -> Value:
    if isinstance(field, models.BooleanField) and stored is not None:
        return str(bool(stored))
    if isinstance(stored, int):
        return stored
    if isinstance(stored, float | Decimal) and math.isfinite(stored):
        return round(float(stored), _DIGITS)
    return str(stored)


class Snapshot:
    """The rows of a table just before a trial first writes to it. A table without a model counts as empty."""

    def __init__(self, channel: Channel, table: str) -> None:
        self._channel = channel
        self._table = table
        self._model = _models_by_table().get(table)
        self._fields: Sequence[models.Field[Any, Any]] = ()
        if self._model is not None:
            self._fields = list(_compared_fields(self._model))
        self._rows = self._read()

    def _read(self) -> dict[str, list[Value]]:
        """Return the compared values by primary key. This avoids the ORM, which a test may have mocked."""
        if self._model is None:
            return {}
        meta = self._model._meta
        keys = getattr(meta, "pk_fields", [meta.pk])  # Django 5.2 has added composite keys.
        quote = connection.ops.quote_name
        columns = ", ".join(quote(field.column) for field in [*keys, *self._fields])
        result = self._channel.request("execute", f"SELECT {columns} FROM {quote(meta.db_table)}")  # noqa: S608
        rows = {}
        for row in result.rows:
            key = ", ".join(map(str, row[: len(keys)]))
            rows[key] = list(map(_value_of, self._fields, row[len(keys) :]))
        return rows

    def measure(self) -> Iterator[Difference]:
        """Yield the row count, changed fields and totals of new rows, each as of the snapshot and now."""
        table = self._table
        rows = self._read()
        yield Difference(Fact(table, f"rows in {table}", is_count=True), len(self._rows), len(rows))
        for key, old_values in self._rows.items():
            values = rows.pop(key, ["deleted"] * len(old_values))
            for field, old, new in zip(self._fields, old_values, values, strict=True):
                if old != new:
                    yield Difference(Fact(table, f"{table}.{field.name} of row {key}"), old, new)
        for index, field in enumerate(self._fields):
            yield from self._measure_new_rows(field, [values[index] for values in rows.values()])

    def _measure_new_rows(self, field: models.Field[Any, Any], values: list[Value]) -> Iterator[Difference]:
        name = f"{self._table}.{field.name}"
        if _is_state(field):
            for value, count in Counter(values).items():
                yield Difference(Fact(self._table, f"new rows with {name} = {value}"), 0, count)
            return
        total = sum(sorted(value for value in values if not isinstance(value, str)))
        yield Difference(Fact(self._table, f"sum of {name} in new rows"), 0, round(total, _DIGITS))
