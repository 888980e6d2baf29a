"""An app with 30 topics and 50 workflows, as a process for `idle.py`.

python -m benchmarks.cluster._idle_node URL   runs a node; each job and event prints how long it has waited
"""

import asyncio
import os
import sys
import time

from coterie import App, Node, NodeConfig
from coterie.events import Topic

from .._harness import loop_factory


async def note(sent: float) -> None:
    """Say how long ago the job or the event was sent."""
    os.write(1, b"%f\n" % (time.time() - sent))


app = App("idle")
topics = [Topic(app, f"topic{number}", float) for number in range(30)]
workflows = [app.workflow(name=f"workflow{number}")(note) for number in range(50)]
for topic in topics:
    topic.subscribe(group="readers")(note)


async def serve(url: str) -> None:
    """Be a node, for ever."""
    await Node(app, NodeConfig(engine=url, http="off")).start()
    os.write(1, b"ready\n")
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.Runner(loop_factory=loop_factory).run(serve(sys.argv[1]))
