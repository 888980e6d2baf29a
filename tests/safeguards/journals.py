"""Journals and other records, which keep work that runs again from repeating its effects."""

from itertools import count
from typing import Any

import pytest

from coterie._core.effects import Journal, OperationId, steps
from coterie._core.effects.pages import Pages
from coterie._core.ports.context import current
from coterie._core.ports.log import Record
from coterie._core.ports.store import Commit
from coterie._core.runs import writer
from coterie._core.runs.history import StoredJournal, load_journal
from coterie._core.sql.relay import Relay
from coterie._core.sql.steps import SqlStep

from .switches import safeguard
from .wrapping import await_nothing


@safeguard("journal")
def forget_the_journal(patch: pytest.MonkeyPatch) -> None:
    """A repeated execution does not find its recorded steps, and so does them again."""

    async def nothing(_: Journal) -> dict[str, Any]:
        return {}

    def only_the_owner(journal: Journal, *_: object) -> Commit:
        return Commit(checks=journal.owner.checks, fences=journal.owner.fences)

    load = Pages.load

    async def load_no_records(pages: Pages) -> None:
        await load(pages)
        pages.records.clear()
        pages._stored = pages._number = 0

    async def no_records(*given: Any) -> StoredJournal:
        return (await load_journal(*given))._replace(records={})

    patch.setattr(writer, "load_journal", no_records)
    patch.setattr(Journal, "read", nothing)
    patch.setattr(Journal, "records", property(lambda _: {}))
    patch.setattr(Journal, "conditions", only_the_owner)
    patch.setattr(Pages, "load", load_no_records)
    patch.setattr(Pages, "next_conditions", Pages.conditions)


@safeguard("replies")
def forget_replies(patch: pytest.MonkeyPatch) -> None:
    """A repeated call or message does not find the reply of the first, and so runs again."""
    from coterie.actors.activation import Activation
    from coterie.services.serving.replies import Replies

    run, numbers = Replies.run, count()

    def under_a_new_key(replies: Replies, method: Any, key: str, *rest: Any) -> Any:
        return run(replies, method, f"{key}-{next(numbers)}", *rest)

    patch.setattr(Replies, "run", under_a_new_key)
    patch.setattr(Activation, "_recorded", await_nothing)


@safeguard("executions: recorded reads")
def read_anew(patch: pytest.MonkeyPatch) -> None:
    """A replay reads what the data has become, also through its own earlier effects."""
    patch.setattr(steps, "recording", lambda: None)


@safeguard("executions: digests")
def match_by_name(patch: pytest.MonkeyPatch) -> None:
    """An effect with other values counts as done already."""
    patch.setattr(OperationId, "matches", lambda self, record: self.name == record.name)


@safeguard("events: publishing is a step")
def publish_outside_executions(patch: pytest.MonkeyPatch) -> None:
    """A handler that runs again publishes again."""
    from coterie.events.publishing.publisher import Publisher

    publish = Publisher.publish

    def directly(publisher: Publisher, record: Record, *options: Any) -> Any:
        return (
            publisher._append_all((record,)) if current().execution else publish(publisher, record, *options)
        )

    patch.setattr(Publisher, "publish", directly)


@safeguard("events: reading what the last owner has done")
def trust_the_cursor_alone(patch: pytest.MonkeyPatch) -> None:
    """A new owner handles again what was committed since the cursor was saved."""
    from coterie.events.consuming.checkpoints import ProgressCheckpoint

    handled = ProgressCheckpoint._handled

    async def none(checkpoint: ProgressCheckpoint) -> set[int]:
        await handled(checkpoint)
        return set()

    patch.setattr(ProgressCheckpoint, "_handled", none)


@safeguard("records of SQL steps")
def keep_no_record(patch: pytest.MonkeyPatch) -> None:
    """The transaction of a step leaves no record, so it commits again if its answer is lost."""
    transaction = SqlStep._transaction
    patch.setattr(SqlStep, "_transaction", lambda self, _record, *rest: transaction(self, None, *rest))


@safeguard("receipts of relays")
def forget_the_receipt(patch: pytest.MonkeyPatch) -> None:
    """A relay does not know which rows of an outbox it has already moved."""
    load = Relay._load_receipt

    async def forgetful(self: Relay) -> None:
        await load(self)
        self._applied = []

    patch.setattr(Relay, "_load_receipt", forgetful)
