"""The part of JetStream's API that the engine uses.

nats-py's own methods are not used: their reads may go to a replica, and their consumers begin again by
themselves.
"""

from __future__ import annotations

import asyncio
import json
import logging
from base64 import b64decode
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import msgspec
from nats.aio.msg import Msg
from nats.errors import Error as NatsError

from ...errors import CoterieError, InvalidConfiguration, Outcome, TooLarge, Unavailable
from .connection import PAUSE_S, NatsConnection, NoAnswer

__all__ = ["NO_STREAM", "WRONG_LAST", "Answer", "ApiError", "JetStream", "StoredMessage", "stored_message"]

_log = logging.getLogger("coterie.nats")
_parse = msgspec.json.Decoder().decode
_NO_MESSAGE, NO_STREAM, _NO_CONSUMER = 10037, 10059, 10014
_OTHER_SETTINGS = 10058
"""The stream exists with other settings."""
_NOT_LED = {10008, 10009, 10118}
"""Another server is the leader now, or will be soon."""
_NOT_ENABLED = {10039, 10076}
"""JetStream is off, for this account or at all."""
_NO_PEERS = {10005, 10074}
"""There are fewer servers than replicas are wanted, or the leader knows of fewer."""
_UNKNOWN_MEMBERS = ("peer offline", "miscellaneous issue")
"""How the leader describes members that it has not heard from yet."""
WRONG_LAST = {10070, 10071, 10164}
"""The last message of the stream or of the subject is not the expected one."""
_TOO_LARGE = {10054}
_CANNOT_STORE = {10002, 10023, 10047, 10077}
"""There is no space, or a limit is reached. The server may have stored the message."""

_SILENCE_S = 0.5
"""How long a direct read waits for the next message. The member may have been stopped."""


class ApiError(Exception):
    """An error that JetStream answered with."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(f"{text} ({code})")
        self.code = code
        self.text = text

    @property
    def not_found(self) -> bool:
        """Whether there is no such stream, message or consumer."""
        return self.code in {_NO_MESSAGE, NO_STREAM, _NO_CONSUMER}

    @property
    def misses_members(self) -> bool:
        """Whether the leader has not heard from all members yet, of which there may be enough."""
        return self.code in _NO_PEERS and any(reason in self.text for reason in _UNKNOWN_MEMBERS)


@dataclass(frozen=True, slots=True)
class StoredMessage:
    """A message of a stream. `time` is a text of RFC 3339."""

    sequence: int
    subject: str
    data: bytes
    time: str
    headers: bytes = b""
    """Only of a message that was read by itself."""
    given: Mapping[str, str] | None = None
    """What its sender has put into the headers, if messages of one subject were read."""


class Answer(NamedTuple):
    """Messages that a member has sent, and the headers of the status message that ends them.

    Their `Status` is 204, or 404 if there are no messages, or 413 if there are too many.
    """

    messages: list[StoredMessage]
    headers: Mapping[str, str]


class JetStream(NatsConnection):
    """JetStream over one connection."""

    disconnects: int = 0
    """How many connections were lost. The servers may have been put back to a backup meanwhile."""

    async def disconnected(self) -> None:
        self.disconnects += 1

    async def api(
        self, subject: str, request: dict[str, Any] | None = None, *, timeout_s: float | None = None
    ) -> dict[str, Any]:
        """Send an idempotent request to the leader of JetStream or of a stream until it answers.

        Raises:
            ApiError: the leader refuses the request.
            Unavailable: there was no answer for `timeout_s`, by default `operation_timeout_s`.
        """
        body = json.dumps(request).encode() if request else b""
        time = asyncio.get_running_loop().time
        deadline = time() + (timeout_s or self.config.operation_timeout_s)
        sent, missing_members = False, None
        while True:
            try:
                answer = await self.attempt(f"$JS.API.{subject}", body, None, deadline, sent=sent)
            except Unavailable as unanswered:
                raise missing_members or unanswered from None
            if isinstance(answer, bytes):
                reply: dict[str, Any] = _parse(answer)
                error = reply.get("error")
                if not error:
                    self.member_worked()
                    return reply
                _log.debug("%s: %s", subject, error)
                refused = ApiError(int(error.get("err_code", 0)), str(error.get("description", "")))
                unavailable = int(error.get("code", 0)) == 503 and refused.code not in _NOT_ENABLED
                if unavailable or refused.code in _NOT_LED:
                    await self.member_failed()
                else:
                    self.member_worked()
                    if not refused.misses_members:
                        raise refused
                    missing_members = refused  # A new leader may not have heard from every member yet.
            sent = sent or answer is not NoAnswer.NO_RESPONDERS
            await asyncio.sleep(PAUSE_S)

    async def publish(
        self,
        subject: str,
        body: bytes,
        id_: str,
        headers: dict[str, str] | None = None,
        *,
        deadline: float | None = None,
        check_stream: Callable[[], Awaitable[object]] | None = None,
    ) -> int:
        """Send a message until a stream has stored it, once if it has an `id_`, and return its sequence.

        `deadline` is in the loop's time. `check_stream` is called when no stream listens; it may raise.

        Raises:
            ApiError: one of `WRONG_LAST`.
            CoterieError: its outcome covers all attempts.
        """
        if deadline is None:
            deadline = asyncio.get_running_loop().time() + self.config.operation_timeout_s
        all_headers = {**({"Nats-Msg-Id": id_} if id_ else {}), **(headers or {})}
        sent = False
        while True:
            answer = await self.attempt(subject, body, all_headers, deadline, sent=sent)
            if isinstance(answer, bytes):
                reply = _parse(answer)
                error = reply.get("error") or {}
                if not error:
                    self.member_worked()
                    return int(reply["seq"])
                self.raise_if_final(error, sent=sent)
            if answer is not NoAnswer.NO_RESPONDERS:
                sent = True
            elif check_stream is not None:
                await check_stream()
            await asyncio.sleep(PAUSE_S)

    def raise_if_final(self, error: Mapping[str, Any], *, sent: bool) -> None:
        """Raise unless a message that was refused with this error may be stored when it is sent again."""
        code, text = int(error.get("err_code", 0)), str(error.get("description", ""))
        if code in WRONG_LAST:
            raise ApiError(code, text)
        outcome = Outcome.UNKNOWN if sent or code in _CANNOT_STORE else Outcome.NOT_APPLIED
        if code in _TOO_LARGE:
            raise TooLarge(f"{self.server_name}: {text}", outcome=outcome)
        if code in _CANNOT_STORE | _NOT_ENABLED:
            raise Unavailable(f"{self.server_name} cannot store this: {text} ({code})", outcome=outcome)

    async def read_any(self, stream: str, request: dict[str, Any]) -> Answer | None:
        """Read messages of any member, which may be behind. None if it does not answer.

        The stream must allow direct access.
        """
        found: list[StoredMessage] = []
        ended: asyncio.Future[Mapping[str, str]] = asyncio.get_running_loop().create_future()

        def take(message: Msg) -> None:
            headers = message.headers or {}
            before = str(found[-1].sequence if found else 0)
            if ended.done():
                return
            if headers.get("Nats-Last-Sequence", before) != before:
                ended.set_result({"Status": "503"})  # A message was lost on its way.
            elif "Nats-Sequence" in headers:
                stored = stored_message(headers, message.data)
                if "next_by_subj" in request:
                    given = {name: text for name, text in headers.items() if not name.startswith("Nats-")}
                    stored = replace(stored, given=given)
                found.append(stored)
                if "last_by_subj" in request:  # Nothing follows a single message.
                    ended.set_result({"Status": "204"})
            else:
                ended.set_result(headers)

        with self.inbox(take) as inbox, suppress(NatsError, OSError, TimeoutError):
            if self.client.is_connected:
                await self.client.publish(f"$JS.API.DIRECT.GET.{stream}", json.dumps(request).encode(), inbox)
                before = -1
                while not ended.done() and len(found) > before:
                    before = len(found)
                    await asyncio.wait([ended], timeout=_SILENCE_S)
                if ended.done() and ended.result().get("Status") != "503":
                    return Answer(found, ended.result())
        return None

    async def read(self, stream: str, request: dict[str, Any]) -> StoredMessage | None:
        """Read one message of the stream's leader. None if there is none."""
        try:
            reply = await self.api(f"STREAM.MSG.GET.{stream}", request)
        except ApiError as error:
            if error.code == _NO_MESSAGE:
                return None
            raise
        found = reply["message"]
        data, headers = (b64decode(found.get(name, "")) for name in ("data", "hdrs"))
        return StoredMessage(int(found["seq"]), str(found["subject"]), data, str(found["time"]), headers)

    async def state(self, stream: str) -> dict[str, Any]:
        """Return the leader's state of a stream: `first_seq`, `last_seq`, `messages` and so on."""
        return dict((await self.api(f"STREAM.INFO.{stream}"))["state"])

    async def check_jetstream(self) -> None:
        """Raise `InvalidConfiguration` if this user has no JetStream: then nobody answers its API."""
        deadline = asyncio.get_running_loop().time() + self.config.connect_timeout_s
        while (
            await self.attempt("$JS.API.INFO", b"", None, deadline + 1, sent=False) is NoAnswer.NO_RESPONDERS
        ):
            if asyncio.get_running_loop().time() > deadline:
                raise InvalidConfiguration(
                    f"{self.server_name} has no JetStream for this user",
                    hint="add `jetstream {}` to its configuration, and to that of the account",
                )
            await asyncio.sleep(PAUSE_S)

    async def ensure_stream(self, name: str, subjects: list[str], replicas: int, **settings: Any) -> None:
        """Create the stream unless it exists. Raises `InvalidConfiguration` if it has other settings."""
        config = {
            "name": name,
            "subjects": subjects,
            "retention": "limits",
            "discard": "new",
            "storage": "file",
            "num_replicas": replicas,
            "max_consumers": -1,
            "max_msgs": -1,
            "max_bytes": -1,
            "max_age": 0,
            "max_msgs_per_subject": -1,
            "duplicate_window": 120 * 10**9,
            "allow_direct": True,
            **settings,
        }
        try:
            known = (await self.api(f"STREAM.CREATE.{name}", config))["config"]
        except ApiError as error:
            if error.code != _OTHER_SETTINGS:
                raise self.refusal(error) from error
            known = (await self.api(f"STREAM.INFO.{name}"))["config"]
        for setting, wanted in config.items():
            if known.get(setting, wanted) != wanted:
                raise InvalidConfiguration(
                    f"the stream {name!r} has {setting} {known[setting]!r}, not {wanted!r}",
                    hint="change it by `nats stream edit`, or choose another ?prefix= or ?replicas=",
                )

    def refusal(self, error: ApiError) -> CoterieError:
        """Return the error to raise for one that JetStream answered with."""
        if error.code in _NOT_ENABLED | _NO_PEERS and not error.misses_members:
            return InvalidConfiguration(
                f"{self.server_name}: {error}",
                hint="JetStream must be on, with as many servers as ?replicas= asks for",
            )
        return Unavailable(f"{self.server_name} refuses this: {error}", outcome=Outcome.NOT_APPLIED)


def stored_message(headers: Mapping[str, str], data: bytes) -> StoredMessage:
    """Return a message that a server has sent for a direct read, or has republished."""
    return StoredMessage(
        int(headers["Nats-Sequence"]), headers["Nats-Subject"], data, headers["Nats-Time-Stamp"]
    )
