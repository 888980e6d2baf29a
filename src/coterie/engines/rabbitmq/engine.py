"""Opens and closes the engine for RabbitMQ."""

from __future__ import annotations

from contextlib import suppress

from ...errors import NotFound, Unavailable
from ...ports.clock import Clock
from ...ports.entropy import Entropy
from .config import RabbitConfig
from .log import RabbitLog

__all__ = ["RabbitEngine", "open_engine"]


class RabbitEngine:
    """`Engine` on a RabbitMQ cluster. It has a log and no store."""

    name = "rabbitmq"
    store = None

    def __init__(self, log: RabbitLog) -> None:
        self.log: RabbitLog = log

    def statistics(self) -> dict[str, int | float | str]:
        return {"rabbitmq_connections_made": self.log.brokers.connections_made}

    async def close(self) -> None:
        await self.log.close()


async def open_engine(url: str, *, clock: Clock, entropy: Entropy) -> RabbitEngine:
    """Open the engine at `rabbitmq://user:password@host:5552,host:5552/virtual-host`.

    Raises:
        InvalidConfiguration: the URL or the settings of the brokers cannot be right.
        PermissionDenied: the brokers refuse the login.
        Unavailable: most of the brokers cannot be reached.
    """
    config = RabbitConfig.from_url(url)
    log = RabbitLog(config, entropy)
    try:
        with suppress(NotFound):  # No stream has this name. Any answer shows that the login works.
            await log.brokers.leader(f"{config.prefix}.")
    except BaseException as error:
        await log.close()
        if isinstance(error, Unavailable):
            error.hint = (
                "the log needs the stream port, usually 5552: rabbitmq-plugins enable rabbitmq_stream"
            )
        raise
    return RabbitEngine(log)
