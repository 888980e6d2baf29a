"""Quorums of every size, while owners are replaced within half a second. The simulator is the only judge.

    coterie sim tests/simulation/replication/quorums.py --nodes 5 --time 12s --intensity 10

It shrinks Coterie's limits. Never import it into a process of the tests.
"""

import random
from contextlib import suppress

from coterie import App, CoterieError, Counter, deadline
from coterie.state.merged import block, roster

app = App("quorums")
roster.PARTITIONS = 1
block.REPLACE_AFTER_S = 0.5
MAPS = [app.map(f"of{n}", Counter, consistency="eventual", replicas=n) for n in (1, 2, 3)]


@app.service
class Tally:
    async def act(self) -> None:
        mapping = random.choice([*MAPS, MAPS[-1]])
        write, read = (random.randint(1, mapping.replicas) for _ in range(2))
        with suppress(CoterieError), deadline(0.2):
            await mapping.update("k", Counter.add, write=write)
        with suppress(CoterieError), deadline(0.2):
            await mapping.get("k", read=read)


@app.workload(clients=3, pause_s=0.25)
async def user() -> None:
    with deadline(0.5):
        await (Tally() if random.random() < 0.2 else app.client(Tally)).act()
