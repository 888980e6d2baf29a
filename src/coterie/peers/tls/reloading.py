"""Watches a node's certificate files for changes. Needs the extra `security`."""

import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

from coterie._core.cluster.membership import MembershipBlock
from coterie._core.concurrency.background import Background
from coterie._core.errors import CoterieError, InvalidConfiguration, PermissionDenied
from coterie._core.kernel.runtime import Runtime
from coterie._core.telemetry import Family, gauge

from .block import TlsBlock
from .certificates import roots_of
from .credentials import FileCredentials, utc

_log = logging.getLogger("coterie.tls")
_POLL_S = 1.0
_ROOT_WARNING_S = 180 * 86400.0


class CertificateBlock(TlsBlock):
    """Reloads the certificate when its files change, and warns before it expires."""

    order = 0
    credentials: FileCredentials

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        self._time = runtime.ports.clock.time
        self._background = Background(runtime.ports.entropy.random, longest_pause_s=5.0)
        self._works_offline = runtime.node and runtime.works_offline
        self._failures: dict[str, str] = {}

    async def open(self) -> None:
        offline = self.runtime.ports.connected is not None
        reasons = list(self._problems(offline=offline)) if self.runtime.serves else []
        if reasons:
            raise InvalidConfiguration(
                "; ".join(reasons),
                hint=f"check the clock, or put a new certificate into {self.credentials.directory}",
            )
        self._background.every("coterie-tls-files", _POLL_S, self._check_files)

    async def close(self) -> None:
        await self._background.stop()

    async def _check_files(self) -> None:
        with self._reported("reloading"):
            self.credentials.reload()
        if self._works_offline:
            with self._reported("expiry"):
                why = self.credentials.out_of_date(self.credentials.contexts().certificate)
                if why:
                    raise PermissionDenied(
                        f"{why}; this node cannot connect to its peers until it has a new certificate"
                    )

    @contextmanager
    def _reported(self, activity: str) -> Iterator[None]:
        """Log a failure once, and show it in the status until the activity succeeds."""
        try:
            yield
        except CoterieError as error:
            text = f"{activity} failed: {error.message}"
            if activity not in self._failures:
                _log.warning("%s", text)
            self._failures[activity] = text
        else:
            self._failures.pop(activity, None)

    @property
    def _age(self) -> float:
        """The fraction of the certificate's lifetime that has passed."""
        certificate = self.credentials.contexts().certificate
        lifetime_s = max(1.0, certificate.not_after - certificate.not_before)
        return (self._time() - certificate.not_before) / lifetime_s

    def _warnings(self) -> Iterator[str]:
        yield from self._failures.values()
        if self._age > 0.75:
            yield "the certificate has less than a quarter of its lifetime left"
        leaf = self.credentials.contexts().certificate
        for each in roots_of(self.credentials.chain).values():
            if each.not_after < leaf.not_after:  # Many PKIs issue certificates that outlive their issuer.
                yield f"the intermediate {each.identity} expires first, at {utc(each.not_after)}"
        root = max(self.credentials.contexts().roots.values(), key=lambda each: each.not_after)
        if root.not_after - self._time() < min(_ROOT_WARNING_S, (root.not_after - root.not_before) / 4):
            yield f"the newest root expires at {utc(root.not_after)}"

    def not_ready(self) -> Iterable[str]:
        offline = self._works_offline and not self.runtime.block(MembershipBlock).membership.joined
        return self._problems(offline=offline)

    def _problems(self, *, offline: bool) -> Iterator[str]:
        """Yield why the certificate is unusable. An `offline` node needs no peers, so expiry is ignored."""
        try:
            self.credentials.check(self.credentials.contexts().certificate, dates=not offline)
        except PermissionDenied as error:
            yield error.message

    def status(self) -> Mapping[str, object]:
        contexts = self.credentials.contexts()
        status = {
            "identity": self.credentials.identity,
            "expires": utc(contexts.certificate.not_after),
            "issued_by": contexts.certificate.issuer,
            "trusts": " and ".join(root.identity for root in contexts.roots.values()),
            "warning": "; ".join(self._warnings()),
        }
        return {name: value for name, value in status.items() if value}

    def collect(self) -> Iterable[Family]:
        left_s = self.credentials.contexts().certificate.not_after - self._time()
        yield gauge("coterie_tls_certificate_expiry_seconds", "Time until the certificate expires.", left_s)
        yield gauge("coterie_tls_warnings", "Warnings about TLS in the status.", len(list(self._warnings())))
