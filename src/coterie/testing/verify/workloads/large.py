"""Large maps: elements are added to a set with `durable=True`, and must be in every later fresh read."""

from __future__ import annotations

from dataclasses import replace

from ..target import Target
from ..workload import Action, Client, Promise
from .sets import SET

__all__ = ["LARGE"]


async def _perform(client: Client, action: Action, target: Target) -> None:
    if action.f == "add":
        await client.record(action, lambda: target.add_to_large(action.key, action.value))
    else:
        await client.record(action, lambda: target.members_of_large(action.key))


LARGE = replace(
    SET,
    name="large",
    perform=_perform,
    promises=(Promise(name="no durable write missed", model="set", options={"ordered": False}),),
)
