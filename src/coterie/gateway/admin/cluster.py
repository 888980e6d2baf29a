"""Asks all nodes the same question, over their control channels."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Generic, TypeVar

from ...errors import CoterieError, DeadlineExceeded
from ...kernel import Runtime, ask
from ...kernel.members import Member, members_of
from .facts import NodeFacts, NodeStatus, status_of

__all__ = ["TIMEOUT_S", "Answers", "ask_all", "node_statuses"]

T = TypeVar("T")

TIMEOUT_S: ContextVar[float] = ContextVar("coterie.admin.timeout_s", default=2.0)
"""How long `ask_all` waits by default. The console lowers it, since it asks again in a moment."""


@dataclass(frozen=True)
class Answers(Generic[T]):
    """What the nodes said, in the order of their names."""

    answered: dict[Member, T]
    failed: dict[Member, str]
    """Why each of the others gave no answer."""

    @property
    def silent(self) -> list[str]:
        """The names of the nodes that gave no answer."""
        return [member.name for member in self.failed]


async def ask_all(
    runtime: Runtime,
    question: str,
    tp: type[T],
    *,
    body: object = None,
    timeout_s: float | None = None,
    members: Iterable[Member] | None = None,
) -> Answers[T]:
    """Ask all nodes at once, or only `members`. A node that hangs or fails does not fail the whole."""
    wait_s = TIMEOUT_S.get() if timeout_s is None else timeout_s

    async def one(member: Member) -> T | CoterieError:
        try:
            return await ask(runtime.channels[member.address], question, tp, timeout_s=wait_s, body=body)
        except CoterieError as error:
            return error

    asked = members_of(runtime) if members is None else list(members)
    answers = Answers[T]({}, {})
    for member, answer in zip(asked, await asyncio.gather(*map(one, asked)), strict=True):
        if isinstance(answer, DeadlineExceeded):  # Its message names the internal question.
            answers.failed[member] = f"timed out after {wait_s:g} s"
        elif isinstance(answer, CoterieError):
            answers.failed[member] = str(answer)
        else:
            answers.answered[member] = answer
    return answers


async def node_statuses(runtime: Runtime, *, timeout_s: float | None = None) -> list[NodeStatus]:
    """Return each node's account of itself, or why it gave none."""
    members = members_of(runtime)
    answers = await ask_all(runtime, "facts", NodeFacts, timeout_s=timeout_s, members=members)
    return [
        status_of(member, answers.answered[member])
        if member in answers.answered
        else NodeStatus(member=member, facts=None, error=answers.failed[member])
        for member in members
    ]
