"""Regions: each is a cluster with an engine of its own, and each tenant has its home in one of them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from ..errors import PermissionDenied, WrongRegion
from ..ports.bindings import Bindings

__all__ = ["Homes", "check_home"]


@dataclass(frozen=True, slots=True)
class Homes:
    """Where tenants live. A process has this in its `bindings` if it has a region, and its app a `home`."""

    home: Callable[[str], str]
    region: str
    urls: Mapping[str, str]

    def check(self, tenant: str) -> None:
        """Raise `WrongRegion` if the tenant lives elsewhere, and `PermissionDenied` if it has no home."""
        try:
            home: object = self.home(tenant)
        except Exception as error:  # Its message may quote other tenants, so only its type is shown.
            raise self._homeless(tenant, f"raised {type(error).__name__}") from error
        if not isinstance(home, str) or home not in self.urls:
            raise self._homeless(tenant, f"returned {home!r:.60}")
        if home != self.region:
            message = f"the tenant {tenant!r} has its home in the region {home!r}, not in {self.region!r}"
            raise WrongRegion.leading_to(self.urls[home], message)

    def _homeless(self, tenant: str, why: str) -> PermissionDenied:
        return PermissionDenied(
            f"the tenant {tenant!r} has no home region: the app's `home` {why}",
            hint=f"it must return one of {', '.join(self.urls)}",
        )


def check_home(bindings: Bindings, tenant: str) -> None:
    """Raise as `Homes.check` does. Without regions every tenant is at home, and so is code without one."""
    if tenant and (homes := bindings.get(Homes)) is not None:
        homes.check(tenant)
