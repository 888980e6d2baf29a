"""Opens one HTTP client for each provider that the app calls."""

import os
from collections.abc import Iterable

from coterie._core.kernel.runtime import Runtime
from coterie._core.runs.remote_waits import OtherApps
from coterie.errors import InvalidConfiguration

from ..settings import ServiceSettings
from .providers import Provider, TokenSource, forget_origin
from .transport import Transport
lazy from .http_client import HttpClient


class Transports:
    """The HTTP clients of one node or connection. Each is opened when it is first needed."""

    def __init__(self, runtime: Runtime) -> None:
        self.simulated: dict[str, Transport] = {}
        """The transports to the other apps of a test cluster or a simulation, by the name of the app."""
        self._runtime = runtime
        self._opened: dict[Provider, Transport] = {}

    def check(self, providers: Iterable[Provider]) -> None:
        """Raise `InvalidConfiguration` if a process that serves work could not call one of its providers."""
        if self._runtime.serves and not self._runtime.ports.is_for_tests:
            for provider in providers:
                self.to(provider)

    def to(self, provider: Provider) -> Transport:
        """Return the transport to a provider. Raises `InvalidConfiguration` if its settings are unusable."""
        if provider.app in self.simulated:
            return self.simulated[provider.app]
        if provider not in self._opened:
            try:
                self._opened[provider] = self._open(provider)
            except InvalidConfiguration as error:
                forget_origin(error)
                raise
        return self._opened[provider]

    def _open(self, provider: Provider) -> Transport:
        runtime = self._runtime
        if not runtime.ports.is_for_tests:
            settings = provider.resolve(runtime.config.of(ServiceSettings).apps, os.environ)
        elif provider.url is not None:
            settings = provider.resolve({}, {})
        else:  # The settings of a developer's machine may lead to a real app.
            raise InvalidConfiguration(
                f"the app {provider.app!r} is not part of this test",
                hint=f"pass it, or a fake App({provider.app!r}), to Cluster(...) or Simulation(...)",
            )
        runtime.app.state(OtherApps)[provider.app] = settings.url
        return HttpClient(
            provider.app, settings, TokenSource(provider, settings, runtime.ports.clock.monotonic)
        )

    async def close(self) -> None:
        """Close all connections. Idempotent."""
        for transport in (*self._opened.values(), *self.simulated.values()):
            await transport.close()
