"""Keeps a node's certificate files current. Only a node that has such files loads this module."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

from ..errors import CoterieError, InvalidConfiguration, PermissionDenied
from ..kernel import Runtime, follow
from ..kernel.membership import MembershipBlock
from ..kernel.telemetry import Family, gauge
from ..ports.background import Background, backoff_s
from ..ports.store import Batch
from ..security.pki.authority import BACKDATE_S, Authority
from ..security.pki.certificates import ROOT_PREFIX, roots_of
from ..security.pki.credentials import FileCredentials, utc
from ..security.pki.enrollment import Enrollment, Trust
from .tls import TlsBlock

__all__ = ["CertificateBlock"]

_log = logging.getLogger("coterie.tls")
_POLL_S = 1.0
_ROOT_WARNING_S = 180 * 86400.0


class CertificateBlock(TlsBlock):
    """Reloads and renews the certificate, follows revocations, and issues certificates if it holds the CA."""

    credentials: FileCredentials

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime)
        ports, app = runtime.ports, runtime.app.name
        self._time = ports.clock.time
        self._background = Background(ports.entropy.random, longest_pause_s=5.0)
        self._enrollment = Enrollment(runtime)
        self._trust = Trust(app)
        self.credentials.denied = self._trust.denied
        self._ca = runtime.config.ca_file(app)
        self._issues = runtime.node and bool(runtime.config.ca or self._ca.exists())
        self._renew_at = 0.4 + 0.2 * ports.entropy.random()
        """The share of its lifetime after which a certificate is renewed."""
        self._replicates = runtime.node and "replication" in runtime.app.features
        self._failures: dict[str, str] = {}

    async def open(self) -> None:
        await self._background.start("coterie-tls-trust", self._follow_trust)
        if self._issues:
            Authority.load(self._ca)
            self._background.run("coterie-tls-issuer", partial(self._enrollment.serve, self._ca))
        if self._renewable and self._age > 1:
            await self._renew()
        offline = self.runtime.ports.connected is not None
        if self.runtime.node and (reasons := list(self._problems(offline=offline))):
            raise InvalidConfiguration(
                "; ".join((*reasons, *self._failures.values())),
                hint=f"check the clock, or put a new certificate into {self.credentials.directory}",
            )
        self._background.run("coterie-tls-files", self._watch_files)
        self._background.run("coterie-tls-renewal", self._keep_renewing)

    async def close(self) -> None:
        await self._background.stop()

    async def _follow_trust(self, ready: Callable[[], None]) -> None:
        def apply(batch: Batch) -> None:
            self._trust.apply(batch)
            self.credentials.notify()
            ready()

        await follow(self.runtime.ports.store, self._trust.prefix, apply)

    async def _watch_files(self) -> None:
        while True:
            await asyncio.sleep(_POLL_S)
            with self._reported("reloading"):
                self.credentials.reload()
            if self._replicates:
                with self._reported("replication"):
                    if why := self.credentials.out_of_date(self.credentials.contexts().certificate):
                        raise PermissionDenied(f"{why}; this node works alone until it has a new one")
            if self._issues:
                with self._reported("issuing"):
                    ca = Authority.load(self._ca)
                    if self._outdated(ca.fingerprints) and not await self._enrollment.publish(ca):
                        raise InvalidConfiguration(f"{self._ca} is outdated; copy the CA's current file here")

    async def _keep_renewing(self) -> None:
        attempts = 0
        while True:
            due = self._age > self._renew_at or self._outdated(self.credentials.contexts().roots)
            if due and self._renewable:
                await self._renew()
                attempts += 1
            else:
                self._failures.pop("renewal", None)
                attempts = 0
            await asyncio.sleep(backoff_s(attempts, first_s=_POLL_S, longest_s=15.0))

    async def _renew(self) -> None:
        with self._reported("renewal"):
            await self._enrollment.renew(self.credentials)

    @contextmanager
    def _reported(self, activity: str) -> Iterator[None]:
        """Log a failure once, and show it in the status until the activity succeeds."""
        try:
            yield
        except (CoterieError, OSError) as error:
            text = f"{activity} failed: {getattr(error, 'message', error)}"
            if activity not in self._failures:
                _log.warning("%s", text)
            self._failures[activity] = text
        else:
            self._failures.pop(activity, None)

    def _outdated(self, roots: Iterable[str]) -> bool:
        return bool(self._trust.roots) and self._trust.roots != set(roots)

    @property
    def _renewable(self) -> bool:
        return self.credentials.contexts().certificate.issuer.startswith(ROOT_PREFIX)

    @property
    def _age(self) -> float:
        """The share of the certificate's lifetime that has passed."""
        certificate = self.credentials.contexts().certificate
        issued = certificate.not_before + (BACKDATE_S if self._renewable else 0)
        return (self._time() - issued) / max(1.0, certificate.not_after - issued)

    def _warnings(self) -> Iterator[str]:
        yield from self._failures.values()
        if self._age > 0.75:
            yield "the certificate has less than a quarter of its lifetime left"
        if not self._renewable:  # Many a PKI issues certificates that outlive their intermediate.
            leaf = self.credentials.contexts().certificate
            for each in roots_of(self.credentials.chain).values():
                if each.not_after < leaf.not_after:
                    yield f"the intermediate {each.identity} expires first, at {utc(each.not_after)}"
        root = max(self.credentials.contexts().roots.values(), key=lambda each: each.not_after)
        if root.not_after - self._time() < min(_ROOT_WARNING_S, (root.not_after - root.not_before) / 4):
            yield f"the newest root expires at {utc(root.not_after)}"

    def not_ready(self) -> Iterable[str]:
        offline = self._replicates and not self.runtime.block(MembershipBlock).membership.joined
        return self._problems(offline=offline)

    def _problems(self, *, offline: bool) -> Iterator[str]:
        """A node that is `offline` cannot renew, but its own replicas work. Its peers still refuse it."""
        try:
            self.credentials.check(self.credentials.contexts().certificate, dates=not offline)
        except PermissionDenied as error:
            yield error.message

    def status(self) -> Mapping[str, Any]:
        contexts = self.credentials.contexts()
        status = {
            "identity": self.credentials.identity,
            "expires": utc(contexts.certificate.not_after),
            "issued_by": contexts.certificate.issuer,
            "trusts": " and ".join(root.identity for root in contexts.roots.values()),
            "role": "issuer" if self._issues else "",
            "denies": " and ".join(sorted(self._trust.denied)),
            "warning": "; ".join(self._warnings()),
        }
        return {name: value for name, value in status.items() if value}

    def collect(self) -> Iterable[Family]:
        left_s = self.credentials.contexts().certificate.not_after - self._time()
        yield gauge("coterie_tls_certificate_expiry_seconds", "Time until the certificate expires.", left_s)
        yield gauge("coterie_tls_warnings", "Warnings about TLS in the status.", len(list(self._warnings())))
