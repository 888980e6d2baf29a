"""The Coterie task whose runs carry the messages of one Celery task."""

from typing import Any

import msgspec
from msgspec.structs import replace

from coterie import App, Retry
from coterie._core.codec import Codec, codec_for
from coterie._core.concurrency.synchronous.presence import Presence
from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.ports.context import current
from coterie._core.runs.client import Runs
from coterie._core.runs.columns import OPAQUE
from coterie._core.runs.ready_queues import EXTERNAL
from coterie._core.runs.starting import Start
from coterie._core.runs.state import RunRecord
from coterie._core.tasks.task import TaskDefinition

from .consumer import Consumer
from .messages import CeleryMessage, run_name

_REQUEUE_RETRY = Retry(attempts=100)
"""The retry policy for messages that Celery requeues. Celery itself limits a task's own retries."""


class _Arguments(msgspec.Struct):
    """Decodes the Celery message from a run's arguments, ignoring the entries that are only for display."""

    message: CeleryMessage = msgspec.field(name=OPAQUE)


async def _consume(message: CeleryMessage) -> str:
    return await current().bindings[Consumer].consume(message)


class CeleryTask(TaskDefinition[[CeleryMessage], str]):
    """The Coterie task that stands for one Celery task. Its runs return a Celery state such as `SUCCESS`."""

    def __init__(self, app: App, name: str) -> None:
        super().__init__(
            "celery", _consume, retry=_REQUEUE_RETRY, repeatable=True, payload_hook=app._payload_hook
        )
        self.name: str = run_name(name)
        self.base: str = self.name
        self.errors: ErrorRegistry = app._errors
        self.presence: Presence = app._presence
        self.pool = EXTERNAL
        self.is_built_in: bool = name.startswith("celery.")

    def _find_unknown_field(self, arguments: bytes, decoded: object) -> None:
        """The other fields are only for display."""

    def _codec_of_arguments(self) -> Codec[Any]:
        return codec_for(_Arguments)

    def _encode(self, given: dict[str, Any]) -> bytes:
        message: CeleryMessage = given["message"]
        return message.as_arguments()

    def retry_risk(self, arguments: bytes) -> str:
        if self.arguments.decode(arguments).message.is_in_chord:
            return "has failed its chord, whose body would not run after a retry"
        return ""

    async def notify_cancelled(self, run: RunRecord, arguments: bytes) -> None:
        await current().bindings[Consumer].report_cancelled(run, self.arguments.decode(arguments).message)

    def runs(self) -> Runs:
        return current().bindings[Runs]  # Only the nodes that run this task need to declare it.

    def to_start(self, *args: Any, **options: Any) -> Start:
        # A resent message may have different headers, such as a timestamp, so only its id identifies it.
        return replace(super().to_start(*args, **options), lazy_digest=b"")
