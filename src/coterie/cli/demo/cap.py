"""The script of `coterie lab cap`. It shows only what the nodes answer, and checks each answer."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from ...gateway.admin.demo import DemoCheck, DemoProgress, DemoReply, Scene, progress_file
from ...gateway.admin.text import span
from ...ports.background import cancel_and_wait
from .cluster import FAR, NODES, PATIENCE_S, DemoCluster, Visitor

__all__ = ["Cap"]

_MAPS = {"stock": "strong", "carts": "eventual", "comments": "causal"}
_QUESTION, _ANSWER, _ASIDE = "Does it whistle?", "Yes, loudly.", "Mine is red."
_NEAR, _BESIDE = NODES[:2]
_POLL_S = 0.15


class Cap:
    """Plays the scenes. `tell` gets each event, and `pause` gives the viewer time: longer after a scene."""

    def __init__(
        self,
        cluster: DemoCluster,
        tell: Callable[[Scene | DemoCheck], None],
        pause: Callable[[bool], Awaitable[None]],
    ) -> None:
        self.progress: DemoProgress = DemoProgress(
            NODES, _MAPS, {name: {} for name in _MAPS}, list(_SCENES), []
        )
        self._cluster = cluster
        self._tell = tell
        self._pause = pause
        self._bob = Visitor()
        self._reads = self._disordered = 0

    async def play(self) -> None:
        """Play until the end, or until the end of a scene in which a check has failed."""
        tasks = [asyncio.create_task(self._keep_reading(name, node)) for name in _MAPS for node in NODES]
        tasks.append(asyncio.create_task(self._keep_saving()))
        try:
            for scene, act in _SCENES.items():
                self.progress.checks.append([])
                self._tell(scene)
                await act(self)
                if not all(each.ok for each in self.progress.checks[-1]):
                    return
                await self._pause(True)
        finally:
            await cancel_and_wait(tasks)

    async def _keep_saving(self) -> None:
        file = progress_file(self._cluster.data)
        while True:
            (draft := file.with_suffix(".draft")).write_bytes(msgspec.json.encode(self.progress))
            draft.replace(file)
            await asyncio.sleep(_POLL_S)

    async def _keep_reading(self, name: str, node: str) -> None:
        while True:
            reply = self.progress.values[name][node] = await self._cluster.call(node, name)
            if name == "comments" and not reply.error:
                self._reads += 1
                self._disordered += _ANSWER in reply.value and _QUESTION not in reply.value
            await asyncio.sleep(_POLL_S)

    async def _check(self, node: str, what: str, observed: str, *, ok: bool) -> None:
        self.progress.checks[-1].append(check := DemoCheck(node, what, observed, ok))
        self._tell(check)
        await self._pause(False)

    async def _try(self, node: str, what: str, method: str, *, refusal: str = "", **arguments: Any) -> None:
        """Make a call that must succeed, or fail with the code `refusal`."""
        began = time.monotonic()
        reply = await self._cluster.call(node, method, **arguments)
        observed = f"refused: {reply.error}" if reply.error else f"done in {span(time.monotonic() - began)}"
        await self._check(node, what, observed, ok=reply.error == refusal)

    async def _expect(self, nodes: tuple[str, ...], what: str, **wanted: object) -> None:
        """Wait until each of `nodes` reads the `wanted` value of each map."""

        def wrong() -> list[str]:
            pairs = ((name, node) for name in wanted for node in nodes)
            return [f"{m} on {n}" for m, n in pairs if self.progress.values[m].get(n) != DemoReply(wanted[m])]

        began = time.monotonic()
        while wrong() and time.monotonic() < began + PATIENCE_S:  # noqa: ASYNC110 - the readers poll, too
            await asyncio.sleep(0.02)
        waited_s = time.monotonic() - began
        seen = f"seen after {span(waited_s)}" if waited_s > _POLL_S else "seen"
        observed = f"wrong: {', '.join(wrong())}" if wrong() else seen
        await self._check("all" if nodes == NODES else nodes[0], what, observed, ok=not wrong())

    async def connected(self) -> None:
        await self._try(FAR, "Stock 2 kettles", "restock", amount=2)
        await self._try(_NEAR, "Ada puts tea into her cart", "add", item="tea")
        await self._expect(NODES, "Every node reads the same", stock=2, carts=["tea"], comments=[])

    async def strong(self) -> None:
        self._cluster.set_link(cut=True)
        self.progress.cut_off = FAR
        await self._try(FAR, "Sell a kettle", "restock", amount=-1, refusal="unavailable")
        await self._try(_NEAR, "Sell a kettle", "restock", amount=-1)
        await self._try(FAR, "Read the stock", "stock", refusal="unavailable")

    async def eventual(self) -> None:
        await self._try(_NEAR, "Ada adds milk", "add", item="milk")
        await self._try(FAR, "Ada adds honey", "add", item="honey")
        await self._try(FAR, "Ada removes the tea", "remove", item="tea")
        await self._expect((_BESIDE,), "Her cart has milk and tea", carts=["milk", "tea"])
        await self._expect((FAR,), "Her cart has only honey", carts=["honey"])

    async def causal(self) -> None:
        await self._try(_NEAR, f'Ada asks "{_QUESTION}"', "post", key="1", text=_QUESTION)
        await self._expect((_BESIDE,), "The question arrives", comments=[_QUESTION])
        await self._try(_BESIDE, f'Bob answers "{_ANSWER}"', "post", visitor=self._bob, key="2", text=_ANSWER)
        await self._try(FAR, f'Cleo writes "{_ASIDE}"', "post", key="3", text=_ASIDE)
        await self._try(FAR, "Bob reloads the page", "comments", visitor=self._bob, refusal="not_here_yet")

    async def healed(self) -> None:
        self._cluster.set_link(cut=False)
        self.progress.cut_off = ""
        await self._expect(NODES, "The cart has the changes of both sides", carts=["honey", "milk"])
        await self._expect(NODES, "All three comments are there", comments=[_QUESTION, _ANSWER, _ASIDE])
        await self._expect(NODES, "Exactly one kettle was sold", stock=1)
        await self._try(FAR, "Bob reloads the page", "comments", visitor=self._bob)
        observed = f"in {self._disordered} of {self._reads:,} reads"
        await self._check("all", "An answer without its question", observed, ok=not self._disordered)


_SCENES: dict[Scene, Callable[[Cap], Awaitable[None]]] = {
    Scene(
        "Connected",
        "Three processes run the same program, with one map of each consistency. While the network works, "
        "you can hardly tell the maps apart.",
    ): Cap.connected,
    Scene(
        "The link is cut. Strong refuses",
        "Sydney reaches neither the database nor the other nodes. It would rather fail than sell a kettle "
        "that may be gone.",
        "stock",
    ): Cap.strong,
    Scene(
        "Eventual accepts on both sides",
        "Each node writes to its own disk and answers at once. Sydney keeps its changes for the database, so "
        "the two sides disagree for now.",
        "carts",
    ): Cap.eventual,
    Scene(
        "Causal keeps its order",
        "Both sides accept comments, too. But Bob's session remembers what he has seen, so Sydney does not "
        "show him an older page.",
        "comments",
    ): Cap.causal,
    Scene(
        "The link is back. All agree",
        "Sydney delivers its changes to the database, and reads what it has missed. The program has no code "
        "for this, and no accepted write is lost.",
    ): Cap.healed,
}
