"""The program on the hosts that are attacked."""

from coterie import App
from coterie.services import service

app = App("vault")
deposits: list[str] = []


@service(app)
class Vault:
    async def deposit(self, what: str) -> list[str]:
        deposits.append(what)
        return deposits
