"""The types of `.sync`, such as `BlockingRateLimit`. Type checkers read them from `sync_types.pyi`.

At run time, their names serve only in annotations.
"""

from coterie._core.concurrency.synchronous.blocking import blocking_type

__all__: list[str] = []

__getattr__ = blocking_type
