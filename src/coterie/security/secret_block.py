"""Keeps the secrets of an app and of its node current."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from ..errors import InvalidConfiguration
from ..kernel import Block, Runtime
from ..kernel.secrets import Secret
from ..kernel.telemetry import Family, gauge
from ..ports.background import Background
from ..ports.threads import aside
from .pki.credentials import KeyCredentials

__all__ = ["SecretBlock"]

_log = logging.getLogger("coterie.secrets")


class SecretBlock(Block):
    """A node does not start without its secrets. A mere caller needs only those that it uses."""

    name = "secrets"

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._secrets = (*runtime.app.declared(Secret).values(), *runtime.config.secrets.values())
        self._problems: dict[Secret, str] = {}
        self._background = Background(runtime.ports.entropy.random)

    async def open(self) -> None:
        if self.runtime.serves:
            declared = self.runtime.app.declared(Secret).values()
            await asyncio.gather(*(aside(each.reload) for each in declared))
        self._rotate_cluster_key()
        for secret in self._secrets:
            self._background.run(f"reading the secret {secret.name}", partial(self._follow, secret))

    async def _follow(self, secret: Secret) -> None:
        while True:
            await asyncio.sleep(secret.refresh_s)
            if not secret.source:
                continue
            problem = await self._reload(secret)
            if problem and problem != self._problems.get(secret):
                _log.warning("%s", problem)
            self._problems[secret] = problem
            self._rotate_cluster_key()

    def _rotate_cluster_key(self) -> None:
        if isinstance(credentials := self.runtime.ports.credentials, KeyCredentials):
            credentials.rotate(self.runtime.config.versions("cluster_key"))

    async def _reload(self, secret: Secret) -> str:
        """Read a secret again; return why the node does not use what its source holds, if it does not."""
        try:
            if await aside(secret.reload):
                _log.info("the secret %r has changed", secret.name)
        except InvalidConfiguration as error:
            return f"{error.message}; its previous value stays in use"
        return ""

    async def close(self) -> None:
        await self._background.stop()

    def status(self) -> Mapping[str, Any]:
        return {each.name: self._problems.get(each) or f"from {each.source}" for each in self._secrets}

    def collect(self) -> Iterable[Family]:
        stale = sum(map(bool, self._problems.values()))
        yield gauge("coterie_secrets_stale", "Secrets whose latest value the node cannot use.", stale)
