"""The `async with` blocks that each task is in, for managers that many tasks share, such as a lock.

Such a manager cannot keep the state of a block in itself. Nor can the node, because a task's node may change
while the task is in the block.
"""

import asyncio
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from typing import Any, NamedTuple


class _Block(NamedTuple):
    manager: object
    task: object
    holding: AbstractAsyncContextManager[Any]


_BLOCKS: ContextVar[tuple[_Block, ...]] = ContextVar("coterie_open_blocks", default=())


async def enter_block[T](manager: object, holding: AbstractAsyncContextManager[T]) -> T:
    """Enter `holding` in place of `manager`, and remember it for `leave_block`."""
    value = await holding.__aenter__()
    _BLOCKS.set((*_BLOCKS.get(), _Block(manager, asyncio.current_task(), holding)))
    return value


def leave_block(manager: object) -> AbstractAsyncContextManager[Any] | None:
    """Return what to exit for this task's innermost block on `manager`, or None if it is in none."""
    blocks = _BLOCKS.get()
    for at in reversed(range(len(blocks))):
        if blocks[at].manager is manager and blocks[at].task is asyncio.current_task():
            _BLOCKS.set(blocks[:at] + blocks[at + 1 :])
            return blocks[at].holding
    return None
