"""A small extension that uses each of the core's hooks. Transactions put letters into a postbox."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar

from msgspec import Struct

from coterie import App
from coterie.lowlevel import (
    Authorize,
    Columns,
    Commit,
    Destination,
    DoctorCheck,
    DoctorChecks,
    Draft,
    Entry,
    Exchange,
    Extension,
    Facts,
    Finding,
    Gateway,
    Put,
    Range,
    Route,
    Runtime,
    Serialized,
    Settings,
    Staged,
    bound,
    query,
    read_all,
    setting,
)

GROUPS = {"letters": "Show the letters that wait for their delivery."}
CHECKS = DoctorChecks(
    postbox_full=DoctorCheck(
        "warning", "letters", "coterie letters TARGET", "Letters arrive late.", ("no_nodes",)
    )
)


@dataclass(frozen=True)
class PostSettings(Settings):
    table: ClassVar[str] = "post"

    capacity: Annotated[int, Range(1, 100)] = setting(10, "How many letters may wait.", for_clients=True)
    stamp_key: str = setting("", "The key that signs letters.", "KEY", secret=True)
    holidays: tuple[str, ...] = ()


class PostBlock(Extension):
    name = "post"
    settings = PostSettings
    commands = (__name__,)
    checks = CHECKS

    async def open(self) -> None:
        for box in self.runtime.app.declared(Postbox).values():
            self.runtime.bindings[PostBlock, box] = self

    @property
    def prefix(self) -> str:
        return f"{self.runtime.app.name}/post/"

    async def waiting(self) -> list[Entry]:
        return list(await read_all(self.runtime.ports.store, self.prefix))

    async def unfinished(self) -> Iterable[str]:
        return [f"the letter {each.value.decode()!r}" for each in await self.waiting()]

    async def findings(self, facts: Facts) -> Iterable[Finding]:
        count, capacity = len(await self.waiting()), self.runtime.config.of(PostSettings).capacity
        return [CHECKS.finding("postbox_full", f"{count} letters wait")] if count > capacity else []

    def routes(self, gateway: Gateway) -> Mapping[str, Route]:
        async def count(exchange: Exchange) -> None:
            gateway.access.authorize(exchange, "view", "pages")
            if await exchange.is_read():
                await exchange.respond(
                    200, [(b"content-type", b"application/json")], b"%d" % len(await self.waiting())
                )

        async def echo(exchange: Exchange) -> None:
            await exchange.respond(200, [], exchange.path.encode())

        return {"/letters": Route(count), "/letters/*": Route(echo)}


class Postbox(Destination):
    def __init__(self, app: App, name: str) -> None:
        app.use(PostBlock)
        self.name = name
        app.declare("postbox", self)
        self.register(app)

    @property
    def address(self) -> str:
        return f"postbox {self.name}"

    def letter(self, text: str) -> Letter:
        return Letter(self, text)

    def restore(self, payload: bytes) -> Staged:
        return self.letter(payload.decode())

    async def deliver(self) -> list[str]:
        """Remove all letters, and return their texts."""
        block = bound(PostBlock, self)
        if letters := await block.waiting():
            await block.runtime.ports.store.commit(Commit(deletes=tuple(each.key for each in letters)))
        return sorted(each.value.decode() for each in letters)


@dataclass
class Letter:
    box: Postbox
    text: str

    def stage(self, draft: Draft) -> None:
        block = bound(PostBlock, self.box)
        block.runtime.operations.authorize("post", self.box.name)
        draft.ask("post", self.box.name, self.text)
        put = Put(block.prefix + draft.new_id(block.runtime.ports.entropy), self.text.encode())
        draft.outgoing.append((put, lambda: None))

    def serialize(self, authorize: Authorize) -> Serialized:
        authorize("post", self.box.name)
        return Serialized(self.box, self.text.encode())


class Waiting(Struct):
    text: str


@query("letters list", table=Columns("text", "No letter waits."))
async def letters(runtime: Runtime) -> list[Waiting]:
    """List the letters that wait.

    Examples:
        coterie letters list shop:app
    """
    return [Waiting(each.value.decode()) for each in await runtime.block(PostBlock).waiting()]
