"""A small language for code that runs as an execution: its statements, a generator, and a printer.

A program has one variable, `x`. Most operations set it or depend on it, so whatever a program sees wrongly
shows in what it writes. Each branch of a `gather` has its own copy.
"""

from collections.abc import Iterator
from random import Random
from textwrap import indent

from msgspec import Struct
from msgspec.structs import replace

OPERATIONS = {
    "get": "x = await cells.get({cell!r}, 0)",
    "total": "x = sum([item.value async for item in cells.scan()])",
    "put": "await cells.put({cell!r}, x + 1)",
    "delete": "await cells.delete({cell!r})",
    "add": "await cells.update({cell!r}, lambda value: value + x + 1, default=0)",
    "count": "x = await cells.update({cell!r}, lambda value: value + 1, default=0)",
    "take": "x = await take({cell!r})  # A transaction: takes 2 and returns the rest, or raises Declined.",
    "move": "await move(x)  # A transaction that captures its map: b = a + x.",
    "deposit": "await purse.deposit(x + 1)",
    "peek": "x = await purse.peek()",
    "claim": "x = await purse.claim()  # Takes 1 if it can, and returns what it took.",
    "start": "await errand.start(next_name(), x)",
    "publish": "await notes.publish((next_name(), x))",
    "setting": "cache or await cells.get('setting')  # It never changes. The cache is warm by chance.",
    "remember": "x = await remember(next_name(), toss); outside.charge(key=x)",
    "random": "x = uuid4().int % 2",
    "clock": "x = int(time() * 1000) % 2",
}
RAW = ("random", "clock")
"""The operations that use a value from outside without `remember`."""

OTHER_WRITER = {
    "a": "a += 1",
    "b": "b += 1",
    "copy": "b = a",
    "deposit": "purse.deposit(1)",
    "locked": "with lock: a = b = 7",
}
"""What somebody else may do meanwhile. Each is atomic."""


class Statement(Struct, frozen=True, cache_hash=True):
    """Every field that is a tuple is a `Block`."""


type Block = tuple[Statement, ...]


class Do(Statement, frozen=True):
    """One of the `OPERATIONS`. With `share`, the branch then swaps `x` with a variable of all branches."""

    operation: str
    cell: str = ""
    share: bool = False


class If(Statement, frozen=True):
    odd: Block
    even: Block


class Repeat(Statement, frozen=True):
    """Runs once or twice, depending on `x`."""

    body: Block


class ForEach(Statement, frozen=True):
    """Runs for each cell that a scan finds, with its value as `x`."""

    body: Block


class Try(Statement, frozen=True):
    """The handler is for `Declined`. If it is `broad`, it also catches every error of Coterie."""

    body: Block
    handler: Block
    broad: bool = False
    reraise: bool = False


class Locked(Statement, frozen=True):
    body: Block


class Gather(Statement, frozen=True):
    """If a branch is declined, the other one still runs to its end. Other errors leave it running."""

    left: Block
    right: Block


class Call(Statement, frozen=True):
    """A method of a service runs the body. It gets `x` and returns it."""

    body: Block
    idempotent: bool = False


class Program(Struct, frozen=True, cache_hash=True):
    """It begins with `x = 0`, the cells `a = 1` and `b = 2`, and an empty purse. It returns `x`."""

    body: Block
    other_writer: tuple[str, ...] = ()

    def uses(self, *operations: str) -> bool:
        return any(isinstance(each, Do) and each.operation in operations for each in walk(self.body))

    def __str__(self) -> str:
        others = "; ".join(OTHER_WRITER[step] for step in self.other_writer)
        return f"async def program(x=0):\n{_indented(self.body)}\n    return x\n# Meanwhile: {others or '-'}"


def _blocks(statement: Statement) -> dict[str, Block]:
    fields = {name: getattr(statement, name) for name in statement.__struct_fields__}
    return {name: value for name, value in fields.items() if isinstance(value, tuple)}


def walk(block: Block) -> Iterator[Statement]:
    """Yield all statements, however deep."""
    for statement in block:
        yield statement
        for inner in _blocks(statement).values():
            yield from walk(inner)


# Generating.

_MOST_OPERATIONS = 9
"""The oracle tries every order of them."""
_OF_CALLEES = ("get", "get", "total", "put", "put", "add", "count", "take", "deposit", "peek", "publish")
_RECORDED = (*_OF_CALLEES, "delete", "move", "deposit", "claim", "start", "remember")
_COMPOUNDS = (If, If, Repeat, ForEach, Try, Try, Gather, Gather, Gather, Call, Call, Locked, Locked)
_NESTING = (0.5, 0.2, 0.0)
"""The chance of a compound statement, by depth."""


def generate(seed: int) -> Program:
    """Return a program. One in four may use raw values from outside."""
    random = Random(seed)
    operations = (*_RECORDED, "setting", *(RAW * 2 if random.random() < 0.25 else ()))
    while True:
        body = _block(random, operations, _COMPOUNDS, depth=0)
        if 2 <= _longest(body) <= _MOST_OPERATIONS:
            return Program(body, tuple(random.choices([*OTHER_WRITER], k=random.randint(0, 2))))


def _block(random: Random, operations: tuple[str, ...], compounds: tuple[type, ...], depth: int) -> Block:
    def inner(operations: tuple[str, ...] = operations, compounds: tuple[type, ...] = compounds) -> Block:
        return _block(random, operations, compounds, depth + 1)

    def statement() -> Statement:
        if random.random() >= _NESTING[depth]:
            name = random.choice(operations)
            cell = random.choice("ab") if "{cell" in OPERATIONS[name] else ""
            # Only what is recorded can settle a race for the variable, and a callee cannot reach it.
            may_share = depth > 0 and name in _RECORDED and "setting" in operations
            return Do(name, cell, share=may_share and random.random() < 0.2)
        kind = random.choice(compounds)
        if kind is Call:
            return Call(inner(_OF_CALLEES, (If, Try, Gather)), idempotent=random.random() < 0.4)
        if kind is Locked:
            return Locked(inner(compounds=tuple(each for each in compounds if each is not Locked)))
        if kind is Try:
            return Try(inner((*operations, "take", "take")), inner(), *random.choices((False, True), k=2))
        return kind(inner(), inner()) if kind in {If, Gather} else kind(inner())

    return tuple(statement() for _ in range(random.randint(1, 2 if depth else 4)))


def _longest(block: Block) -> int:
    """Return at most how many operations a run of the block takes."""
    total = 0
    for statement in block:
        inner = [_longest(each) for each in _blocks(statement).values()]
        match statement:
            case If():
                total += max(inner)
            case Repeat() | ForEach():
                total += 2 * sum(inner)
            case _:
                total += max(1, sum(inner))
    return total


# Shrinking.


def simpler(program: Program) -> Iterator[Program]:
    """Yield the programs that are one step simpler."""
    for body in _simpler(program.body):
        yield replace(program, body=body)
    steps = program.other_writer
    for index in range(len(steps)):
        yield replace(program, other_writer=steps[:index] + steps[index + 1 :])


def _simpler(block: Block) -> Iterator[Block]:
    for index, statement in enumerate(block):
        blocks = _blocks(statement)
        instead: list[Block] = [(), *blocks.values()]
        for name, inner in blocks.items():
            instead += [(replace(statement, **{name: less}),) for less in _simpler(inner)]
        if isinstance(statement, Do) and statement.share:
            instead.append((replace(statement, share=False),))
        for each in instead:
            yield (*block[:index], *each, *block[index + 1 :])


# Printing.


def _indented(block: Block) -> str:
    return indent("\n".join(map(_text, block)) or "pass", "    ")


def _text(statement: Statement) -> str:
    first, second, *_ = (*map(_indented, _blocks(statement).values()), "", "")
    match statement:
        case Do(operation, cell, share):
            swap = "\nx, shared = shared, 2 * shared + x + 1" if share else ""
            return OPERATIONS[operation].format(cell=cell) + swap
        case If():
            return f"if x % 2:\n{first}\nelse:\n{second}"
        case Repeat():
            return f"for _ in range(1 + x % 2):\n{first}"
        case ForEach():
            return f"async for item in cells.scan():\n    x = item.value\n{first}"
        case Try(broad=broad, reraise=reraise):
            errors = "(Declined, CoterieError)" if broad else "Declined"
            return f"try:\n{first}\nexcept {errors}:\n{second}" + "\n    raise" * reraise
        case Locked():
            return f"async with lock:\n{first}"
        case Gather():
            return f"gather:\n{first}\nbeside:\n{second}\nx = left.x + 2 * right.x"
        case Call(idempotent=idempotent):
            return f"x = call of an {'@idempotent' if idempotent else 'undeclared'} method:\n{first}"
    raise AssertionError(statement)
