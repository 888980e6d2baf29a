"""Transactions: isolation, retries, and what is not retried."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest
from safeguards import without

from coterie._core.effects import within_scope
from coterie._core.engines.memory.store import MemoryStore
from coterie._core.maps import StrongMap, Transaction, Transactional
from coterie._core.ports.store import Check, Commit, Entry, Fence
from coterie._core.storage.contention import Attempts
from coterie.errors import Conflict, Fenced, InvalidArgument, Outcome, Unavailable


@pytest.fixture
def accounts(home: Any) -> StrongMap[int]:
    return home.add(StrongMap("accounts", int))


async def put_meanwhile(mapping: StrongMap[int], key: str, value: int) -> None:
    """Write as somebody else would while a transaction runs. The transaction itself may not."""
    with within_scope(None):
        await mapping.put(key, value)


def transfer_in(accounts: StrongMap[int]) -> Transactional[[str, str, int], None]:
    async def transfer(txn: Transaction, source: str, target: str, amount: int) -> None:
        left = await txn.get(accounts, source, 0) - amount
        await asyncio.sleep(0)  # Somebody else gets a turn between the reads.
        if left < 0:
            raise ValueError(f"{source} is overdrawn")
        txn.put(accounts, source, left)
        txn.put(accounts, target, await txn.get(accounts, target, 0) + amount)

    return Transactional(transfer)


async def run_bank(accounts: StrongMap[int]) -> int:
    """Transfer among four accounts at once and return the total, which was 400."""
    for name in "abcd":
        await accounts.put(name, 100)
    transfer = transfer_in(accounts)
    pairs = [(a, b, n) for n in range(1, 9) for a in "abcd" for b in "abcd" if a != b]
    await asyncio.gather(*(transfer(*pair) for pair in pairs), return_exceptions=True)
    return sum([item.value async for item in accounts.scan()])


async def test_concurrent_transfers_conserve_money(accounts: StrongMap[int]) -> None:
    assert await run_bank(accounts) == 400


async def test_the_bank_test_detects_a_commit_without_version_checks(accounts: StrongMap[int]) -> None:
    with without("checks of entries"):
        assert await run_bank(accounts) != 400


async def test_a_transaction_sees_its_own_writes_and_one_value_of_others(accounts: StrongMap[int]) -> None:
    await accounts.put("a", 1)

    @Transactional
    async def look(txn: Transaction) -> list[int | None]:
        seen = [await txn.get(accounts, "a")]
        if len(attempts) == 0:
            await put_meanwhile(accounts, "a", 2)
        attempts.append(1)
        seen.append(await txn.get(accounts, "a"))
        txn.put(accounts, "a", 5)
        seen.append(await txn.get(accounts, "a"))
        txn.delete(accounts, "a")
        seen.append(await txn.get(accounts, "a"))
        txn.put(accounts, "b", 1)
        return seen

    attempts: list[int] = []
    assert await look() == [2, 2, 5, None]
    assert len(attempts) == 2
    assert await accounts.get("a") is None


async def test_reads_of_one_key_at_once_see_one_value_and_the_commit_checks_it(
    accounts: StrongMap[int], store: MemoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    await accounts.put("a", 1)
    both, get, reads, results = asyncio.Barrier(2), store.get, 0, []

    async def slow_second(key: str) -> Entry | None:
        nonlocal reads
        reads += 1
        first = reads == 1
        if reads <= 2:  # Both are asked for before either has its answer.
            await both.wait()
            if not first:
                await put_meanwhile(accounts, "a", 2)
        return await get(key)

    monkeypatch.setattr(store, "get", slow_second)

    @Transactional
    async def double(txn: Transaction) -> None:
        seen = await asyncio.gather(txn.get(accounts, "a", 0), txn.get(accounts, "a", 0))
        results.append(seen)
        txn.put(accounts, "a", 10 * seen[0])

    await double()
    assert results == [[1, 1], [2, 2]]
    assert await accounts.get("a") == 20


async def test_nothing_is_visible_before_the_commit(accounts: StrongMap[int]) -> None:
    @Transactional
    async def write(txn: Transaction) -> None:
        txn.put(accounts, "a", 1)
        assert await accounts.get("a") is None

    await write()
    assert await accounts.get("a") == 1


@pytest.mark.ci
async def test_a_task_left_behind_cannot_add_to_a_transaction_that_is_over(accounts: StrongMap[int]) -> None:
    released = asyncio.Event()
    left: list[asyncio.Task[None]] = []

    @Transactional
    async def pay(txn: Transaction) -> None:
        async def later() -> None:
            await released.wait()
            txn.put(accounts, "a", 2)

        txn.put(accounts, "a", 1)
        left.append(asyncio.create_task(later()))

    await pay()
    released.set()
    with pytest.raises(InvalidArgument, match="has already returned"):
        await left[0]
    assert await accounts.get("a") == 1


async def test_a_transaction_that_raises_writes_nothing(accounts: StrongMap[int]) -> None:
    @Transactional
    async def fail(txn: Transaction) -> None:
        txn.put(accounts, "a", 1)
        raise KeyError("no")

    with pytest.raises(KeyError):
        await fail()
    assert await accounts.get("a") is None


def torn_reader(accounts: StrongMap[int]) -> Transactional[[], int]:
    """A function that complains when `a` and `b` differ, while somebody else always changes both."""
    turns = iter([1])

    async def read(txn: Transaction) -> int:
        a = await txn.get(accounts, "a", 0)
        for _ in turns:
            await put_meanwhile(accounts, "a", 1)
            await put_meanwhile(accounts, "b", 1)
        b = await txn.get(accounts, "b", 0)
        if a != b:
            raise AssertionError(f"{a} and {b} were never there together")
        return a

    return Transactional(read)


async def test_an_error_caused_by_a_torn_read_is_not_raised(accounts: StrongMap[int]) -> None:
    assert await torn_reader(accounts)() == 1


async def test_an_unknown_outcome_is_raised_and_not_retried(accounts: StrongMap[int], home: Any) -> None:
    store = home.store
    commits = []

    class Unsure:
        def __getattr__(self, name: str) -> Any:
            return getattr(store, name)

        async def commit(self, commit: Commit) -> int:
            commits.append(commit)
            await store.commit(commit)
            raise Unavailable("the answer was lost", outcome=Outcome.UNKNOWN)

    home.use(Unsure())

    @Transactional
    async def add(txn: Transaction) -> None:
        txn.put(accounts, "a", await txn.get(accounts, "a", 0) + 1)

    with pytest.raises(Unavailable):
        await add()
    assert len(commits) == 1
    assert await accounts.get("a") == 1


async def test_a_refused_commit_is_not_applied_even_if_the_cause_cannot_be_read(
    accounts: StrongMap[int], home: Any
) -> None:
    class Mute:
        """A store that refuses what is demanded, and then says nothing more."""

        async def get(self, _key: str) -> Entry | None:
            if self.refused:
                raise Unavailable("no answer", outcome=Outcome.UNKNOWN)
            return None

        async def commit(self, commit: Commit) -> int:
            self.refused = True
            if not commit.puts and not commit.deletes:
                raise Unavailable("no answer", outcome=Outcome.UNKNOWN)
            raise Conflict("not so")

        refused = False

    @Transactional
    async def decide(txn: Transaction) -> None:
        await txn.get(accounts, "a")
        await txn.get(accounts, "b")
        raise LookupError("neither is there")

    lease = Lease(_checks=(Check("lock", 3),), fences=())
    for write in (accounts.put("a", 1, fence=lease), accounts.delete("a", fence=lease), decide()):
        home.use(Mute())
        with pytest.raises((Unavailable, Conflict)) as raised:
            await write
        assert raised.value.outcome is Outcome.NOT_APPLIED


@dataclass
class Lease:
    _checks: tuple[Check, ...]
    fences: tuple[Fence, ...]


async def test_a_fenced_transaction_is_not_retried(accounts: StrongMap[int]) -> None:
    attempts = []

    @Transactional
    async def write(txn: Transaction, token: int) -> None:
        attempts.append(token)
        txn.fence(Fence("lock", token))
        txn.put(accounts, "a", token)

    await write(5)
    with pytest.raises(Fenced):
        await write(4)
    assert attempts == [5, 4]
    assert await accounts.get("a") == 5


async def test_a_transaction_that_always_conflicts_gives_up(
    accounts: StrongMap[int], home: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = home.store

    class Busy:
        def __getattr__(self, name: str) -> Any:
            return getattr(store, name)

        async def commit(self, commit: Commit) -> int:
            return int(await store.commit(Commit(checks=(Check("app/map/accounts/a", 99),))))

    home.use(Busy())

    @Transactional
    async def add(txn: Transaction) -> None:
        txn.put(accounts, "a", await txn.get(accounts, "a", 0) + 1)

    monkeypatch.setattr(Attempts, "MAX", 5)
    with pytest.raises(Conflict, match="in each of 5 attempts"):
        await add()


async def test_the_transactional_wrapper_keeps_the_name_and_the_arguments(accounts: StrongMap[int]) -> None:
    transfer = transfer_in(accounts)
    assert "transfer" in repr(transfer)
    await accounts.put("a", 3)
    await transfer("a", "b", amount=2)
    assert (await accounts.get("a"), await accounts.get("b")) == (1, 2)


async def test_a_transaction_takes_the_first_of_a_range_even_if_an_earlier_one_comes(home: Any) -> None:
    waiting = home.add(StrongMap("waiting", int))
    await waiting.put("m", 1)

    @Transactional
    async def take(txn: Transaction) -> str:
        (first,) = await txn.scan(waiting)
        if not seen:
            await put_meanwhile(waiting, "a", 2)
        seen.append(first.key)
        txn.delete(waiting, first.key)
        return first.key

    seen: list[str] = []
    assert await take() == "a"
    assert seen == ["m", "a"]
    assert [item.key async for item in waiting.scan()] == ["m"]


async def test_transactions_never_take_the_same_entry_of_a_waiting_list(home: Any) -> None:
    waiting = home.add(StrongMap("waiting", int))
    for place in range(12):
        await waiting.put(f"{place:02}", place)

    @Transactional
    async def take(txn: Transaction) -> str | None:
        first = await txn.scan(waiting)
        await asyncio.sleep(0)  # Somebody else gets a turn between the read and the commit.
        if not first:
            return None
        txn.delete(waiting, first[0].key)
        return first[0].key

    taken = await asyncio.gather(*(take() for _ in range(12)))
    assert sorted(key for key in taken if key) == [f"{place:02}" for place in range(12)]


async def test_a_scan_sees_the_writes_of_its_transaction(home: Any) -> None:
    numbers = home.add(StrongMap("numbers", int))
    for key in "bcd":
        await numbers.put(key, 1)

    @Transactional
    async def look(txn: Transaction) -> list[tuple[str, int]]:
        txn.put(numbers, "a", 0)
        txn.put(numbers, "c", 3)
        txn.delete(numbers, "b")
        return [(item.key, item.value) for item in await txn.scan(numbers, limit=10)]

    assert await look() == [("a", 0), ("c", 3), ("d", 1)]


@pytest.mark.parametrize("failing", ["get", "scan", "commit"])
async def test_a_transaction_that_only_reads_never_ends_as_unknown(
    accounts: StrongMap[int], home: Any, monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    async def lose_the_answer(*_arguments: object, **_named: object) -> None:
        raise Unavailable("the answer was lost", outcome=Outcome.UNKNOWN)

    @Transactional
    async def read(txn: Transaction) -> None:
        await txn.get(accounts, "a")
        await txn.scan(accounts, limit=2)
        await txn.get(accounts, "b")

    monkeypatch.setattr(type(home.store), failing, lose_the_answer)
    with pytest.raises(Unavailable) as lost:
        await read()
    assert lost.value.outcome is Outcome.NOT_APPLIED
