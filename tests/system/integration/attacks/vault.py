"""The program on the hosts that are attacked."""

from coterie import App
from coterie._ops.http import config as gateway_config
from coterie.services import service

gateway_config._FIXED_LIMITS = ()  # The tests lengthen some.
app = App("vault")
deposits: list[str] = []


@service(app)
class Vault:
    async def deposit(self, what: str) -> list[str]:
        deposits.append(what)
        return deposits
