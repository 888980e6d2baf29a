"""The program on the hosts that are attacked."""

from coterie import App

app = App("vault")
deposits: list[str] = []


@app.service
class Vault:
    async def deposit(self, what: str) -> list[str]:
        deposits.append(what)
        return deposits
