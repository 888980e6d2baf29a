"""Actors whose state shows every message that took effect, in order."""

from coterie import App
from coterie.actors import Actor, actor

app = App("diary")


@actor(app)
class Diary(Actor[list[int]]):
    async def add(self, number: int, echo_s: float = 1) -> int:
        self.state.append(number)
        if number > 0 and number % 5 == 0:
            self.remind(self.add, -number, after_s=echo_s, name=str(number))
        return len(self.state)

    async def length(self) -> int:
        return len(self.state)
