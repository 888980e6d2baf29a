"""An agent: a loop of slow, failing, costly calls that goes on where it was, whatever stops the program.

    python examples/agent.py "Who invented the fork?"      stop it with Ctrl-C or kill -9, and start it again
    coterie workflows examples/agent.py                    what it has not finished, also while it is stopped

A model says what it wants to look up, until it can answer. Before the first search, a person has to agree. No
call is paid twice, however often you stop the program: you see each payment when it is made. The model is a
stand-in, which always says the same and needs no network.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from coterie import App, Node, NodeConfig, gather, receive, step, step_key
from coterie.errors import Conflict, Unavailable
from coterie.services import client, service

app = App("agent")

SLOW_S = 1.5
"""How long each call takes."""
ASPECTS = ("its history", "its makers", "its critics", "its rivals", "its price", "its future")
MAX_NOTES = 50


@dataclass(frozen=True)
class Thought:
    """What the model says: what to look up, or the answer."""

    searches: tuple[str, ...]
    answer: str = ""


@dataclass(frozen=True)
class Progress:
    """What the agent is doing; `asks` if it waits for a person to agree."""

    text: str
    asks: bool = False


paid = app.map("paid", str)
progress = app.query("progress", Progress)
approved = app.signal("approved", bool)


@service(app)
class Provider:
    """Stands for the APIs of a model and a search engine, which charge for each call, once for each key."""

    async def think(self, key: str, question: str, notes: Sequence[str]) -> Thought:
        """Say what to look up next, or answer the question."""
        await self._charge(key, f"a thought about {len(notes)} notes")
        wanted = ASPECTS[len(notes) : len(notes) + 2]
        return Thought(wanted, "" if wanted else f"{question} It is in the notes, all {len(notes)} of them.")

    async def search(self, key: str, what: str) -> str:
        """Return a note."""
        await self._charge(key, f"a search for {what}")
        return f"{what}: as expected"

    async def _charge(self, key: str, what: str) -> None:
        if random.random() < 0.2:
            raise Unavailable("too many people are asking")
        with suppress(Conflict):  # It was paid before.
            await paid.put(key, what, expect=0)
            print(f"    paid for {what}")
        await asyncio.sleep(SLOW_S)


provider = client(app, Provider)


async def think(question: str, notes: Sequence[str]) -> Thought:
    """Ask the model what to do next."""
    return await provider.think(step_key(), question, notes)


async def search(what: str) -> str:
    """Look something up."""
    return await provider.search(step_key(), what)


@app.workflow
async def agent(question: str, notes: Sequence[str] = ()) -> str:
    """Look up what the model wants to know, until it answers."""
    for _ in range(2):
        progress.set(Progress(f"It thinks about {len(notes)} notes."))
        thought = await step(think, question, notes, timeout_s=30, repeatable=True)  # Thanks to its key.
        if thought.answer or len(notes) >= MAX_NOTES:
            return thought.answer or "That is too much to look up."
        what = " and ".join(thought.searches)
        if not notes:
            progress.set(Progress(f"It wants to look up {what}, and more after that.", asks=True))
            if not await receive(approved):  # For days, if need be.
                return "Then it remains a secret."
        progress.set(Progress(f"It looks up {what}."))
        searches = (step(search, each, timeout_s=30, repeatable=True) for each in thought.searches)
        notes = (*notes, *await gather(searches))
    return await agent.continue_as_new(question, notes)  # So that the record of the run stays short.


async def ask(question: str) -> str:
    """Return a line from the terminal, without keeping the node from its work."""
    print(question, end=" ", flush=True)
    loop, line = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sys.stdin, line.set)
    try:
        await line.wait()
    finally:
        loop.remove_reader(sys.stdin)
    return sys.stdin.readline().strip()


async def main(question: str) -> None:
    """Run a node until the question is answered."""
    node = Node(app, NodeConfig(http="off"))
    await node.start()
    try:
        run = await agent.options(id=question).start(question, ())  # Or find it, if it was started before.
        async for now in run.follow(progress):
            print(now.text)
            if now.asks:
                await run.signal(approved, await ask("Shall it? [y/n]") == "y")
        print(await run.result())
    finally:
        await node.close()


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(main(" ".join(sys.argv[1:]) or "Who invented the fork?"))
