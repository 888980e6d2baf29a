"""The block that runs ledgers on a node, and its settings."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import ClassVar

from coterie._core.kernel.settings.config import Settings
from coterie._core.node.extensions import Extension
from coterie._ops.admin.text import span
from coterie._ops.doctor.backlogs import LAG_S
from coterie._ops.doctor.checks import DoctorCheck, DoctorChecks, Finding
from coterie._ops.doctor.diagnosis import Facts
from coterie._ops.http.app import Gateway, Route
from coterie.errors import InvalidConfiguration

from .http import LEDGERS, LedgerPages
from .ledger import Ledgers
from .records import LedgerStorage
from .sealing import Sealer

_CHECKS = DoctorChecks({
    "ledger_alarm": DoctorCheck(
        "critical", "security", "coterie ledger verify TARGET {0}",
        "Events are still appended, but none gets a receipt. Restore the right data, or continue under a new "
        "origin: docs/how-to/integrations/ledger.md says how.",
    ),
    "ledger_unsealed": DoctorCheck(
        "warning", "security", "coterie ledger show TARGET",
        "New events get no receipts until a quorum answers. The log of the leading node says which witnesses "
        "fail, and why.",
    ),
})  # fmt: skip


@dataclass(frozen=True, kw_only=True)
class LedgerSettings(Settings):
    """The settings in the `[ledger]` table of coterie.toml."""

    table = "ledger"

    ledgers: tuple[str, ...] = ()
    """The ledgers whose checkpoints and tiles the gateway serves at `/ledgers/NAME/`."""


class LedgerBlock(Extension):
    """The extension that seals an app's ledgers (signs their checkpoints) and serves them over HTTP.

    A node refuses to start if a ledger's key or policy could never produce a valid checkpoint, or if its
    topic has more than one partition.
    """

    name = "ledgers"
    order = 55
    settings: ClassVar[type[LedgerSettings]] = LedgerSettings
    commands: ClassVar[tuple[str, ...]] = (f"{__package__}.cli",)
    checks: ClassVar[Mapping[str, DoctorCheck]] = _CHECKS

    async def open(self) -> None:
        runtime = self.runtime
        for ledger in runtime.app.state(Ledgers).values():
            runtime.bindings[LedgerStorage, ledger.name] = ledger._storage
            if not runtime.node:
                continue
            signer = ledger._signer()
            policy = ledger._read_policy()
            if policy.log != signer.verifier:
                raise InvalidConfiguration(
                    f"the key in the policy of {ledger!r} does not match the ledger's key",
                    hint=f"in the policy, write the line: log {signer.verifier}",
                )
            if not policy.is_met([each.key for each in policy.witnesses.values() if each.url]):
                raise InvalidConfiguration(f"too few witnesses of {ledger!r} have a URL to make a quorum")
            ports = runtime.ports
            runtime.bindings[Sealer, ledger] = Sealer(
                ledger._storage, signer, policy, ports.clock, ports.entropy
            )

    async def prepare(self) -> None:
        for ledger in self.runtime.app.state(Ledgers).values():
            await self.runtime.with_engine(ledger._sequencer.check_partitions)

    def routes(self, gateway: Gateway) -> Mapping[str, Route]:
        names = self.runtime.config.of(LedgerSettings).ledgers
        if not names:
            return {}
        return {f"{LEDGERS}*": Route(LedgerPages(self.runtime, gateway, names).answer)}

    async def findings(self, facts: Facts) -> Iterable[Finding]:
        found = []
        for name, ledger in self.runtime.app.state(Ledgers).items():
            status = await ledger.status()
            if status.alarm:
                summary = f"The ledger {name} is no longer sealed: {status.alarm}"
                found.append(_CHECKS.finding("ledger_alarm", summary, name))
            elif status.waits_since is not None and facts.now - status.waits_since >= LAG_S:
                waited_s = facts.now - status.waits_since
                summary = f"The ledger {name} has waited for its witnesses for {span(waited_s)}"
                found.append(_CHECKS.finding("ledger_unsealed", summary, name))
        return found
