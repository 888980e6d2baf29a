"""Requests share batches within their bounds, and each caller gets its own result or error."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from coterie._core.engines.common.batching import Batcher
from coterie.errors import Conflict, CoterieError, Outcome, Overloaded, Unavailable


@dataclass(frozen=True)
class Config:
    server_name: str = "the server"
    operation_timeout_s: float = 60.0
    max_waiting: int = 100


class Server:
    """Answers a number with its double, a batch at a time, once `go` lets it."""

    def __init__(self, config: Config = Config(), *, max_batch: int = 10, **options: Any) -> None:
        self.batches: list[list[int]] = []
        self.go = asyncio.Semaphore(0)
        self.error: BaseException | None = None
        self.answers: dict[int, Exception] = {}
        """What some numbers are answered with instead."""
        self.batcher: Batcher[int, int] = Batcher(self.send, config, max_batch=max_batch, **options)

    async def send(self, numbers: list[int], deadline: float) -> list[int | Exception]:
        assert deadline > asyncio.get_running_loop().time()
        self.batches.append(numbers)
        await self.go.acquire()
        if self.error is not None:
            raise self.error
        return [self.answers.get(number, 2 * number) for number in numbers]

    def let(self, batches: int) -> None:
        for _ in range(batches):
            self.go.release()


async def errors_of(*futures: asyncio.Future[int]) -> list[CoterieError]:
    errors = await asyncio.gather(*futures, return_exceptions=True)
    assert all(isinstance(error, CoterieError) for error in errors), errors
    return errors  # type: ignore[return-value]


async def test_requests_that_arrive_during_a_batch_share_the_next_batch_in_order() -> None:
    server = Server()
    first = [server.batcher.ask(number) for number in (1, 2)]
    await asyncio.sleep(0)
    later = [server.batcher.ask(number) for number in (5, 4, 3)]
    assert server.batcher.waiting == 3
    server.let(2)
    assert await asyncio.gather(*first, *later) == [2, 4, 10, 8, 6]
    assert server.batches == [[1, 2], [5, 4, 3]]


async def test_there_is_no_task_without_requests_and_a_new_request_starts_one() -> None:
    server = Server()
    before = asyncio.all_tasks()
    server.let(20)
    for number in range(20):
        assert await server.batcher.ask(number) == 2 * number
        assert asyncio.all_tasks() == before


async def test_a_batch_respects_its_size_limit_and_a_small_request_does_not_overtake() -> None:
    server = Server(max_batch=4)
    asked = [server.batcher.ask(number) for number in range(6)]
    asked += [
        server.batcher.ask(number, weight) for number, weight in ((6, 0.5), (7, 0.5), (8, 7.0), (9, 0.1))
    ]
    server.let(10)
    await asyncio.gather(*asked)
    assert server.batches == [[0, 1, 2, 3], [4, 5, 6], [7], [8], [9]]


async def test_the_number_of_batches_in_flight_is_limited() -> None:
    server = Server(max_batch=1, max_in_flight=2)
    asked = [server.batcher.ask(number) for number in range(4)]
    for _ in range(10):
        await asyncio.sleep(0)
    assert server.batches == [[0], [1]]
    server.let(4)
    assert await asyncio.gather(*asked) == [0, 2, 4, 6]


async def test_one_request_too_many_is_refused_until_others_were_sent() -> None:
    server = Server(Config(max_waiting=2))
    asked = [server.batcher.ask(1), server.batcher.ask(2)]
    with pytest.raises(Overloaded, match="too many pending requests to the server: 2") as refused:
        server.batcher.ask(3)
    assert refused.value.outcome is Outcome.NOT_APPLIED
    server.let(2)
    await asyncio.gather(*asked)
    assert await server.batcher.ask(3) == 6


async def test_a_cancelled_request_is_not_sent_and_if_already_sent_affects_no_other() -> None:
    server = Server()
    sent, other = server.batcher.ask(1), server.batcher.ask(2)
    await asyncio.sleep(0)
    left, last = server.batcher.ask(3), server.batcher.ask(4)
    sent.cancel()
    left.cancel()
    server.let(2)
    assert [await other, await last] == [4, 8]
    assert server.batches == [[1, 2], [4]]


async def test_a_refused_request_does_not_fail_the_rest_of_its_batch() -> None:
    server = Server()
    server.answers[2] = Conflict("2 was taken")
    asked = [server.batcher.ask(number) for number in (1, 2, 3)]
    server.let(1)
    first, refused, last = await asyncio.gather(*asked, return_exceptions=True)
    assert isinstance(refused, Conflict)
    assert [first, last] == [2, 6]


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (Unavailable("the server is down"), "the server is down"),
        # Something that `send` waited for was cancelled, and not the callers.
        (asyncio.CancelledError(), "the request was cancelled"),
    ],
)
async def test_each_request_gets_its_own_copy_of_a_batch_error_and_batching_continues(
    error: BaseException, text: str
) -> None:
    server = Server()
    server.error = error
    asked = [server.batcher.ask(1), server.batcher.ask(2)]
    server.let(1)
    one, other = await errors_of(*asked)
    assert one is not other
    assert [(str(each), each.outcome) for each in (one, other)] == [(text, Outcome.UNKNOWN)] * 2
    server.error = None
    server.let(1)
    assert await server.batcher.ask(3) == 6


async def test_a_batch_with_too_few_results_leaves_no_request_waiting() -> None:
    async def send(numbers: list[int], _deadline: float) -> list[int | Exception]:
        return [*numbers[1:]]

    batcher = Batcher(send, Config(), max_batch=9)
    _, error = await asyncio.gather(batcher.ask(1), batcher.ask(2), return_exceptions=True)
    assert isinstance(error, ValueError)


async def test_a_request_that_waited_for_too_long_is_not_sent() -> None:
    server = Server(Config(operation_timeout_s=0.0))
    [error] = await errors_of(server.batcher.ask(1))
    assert error.outcome is Outcome.NOT_APPLIED
    assert server.batches == []


async def test_equal_reads_share_a_result_unless_one_is_in_flight() -> None:
    server = Server(Config(max_waiting=2), merge_equal=True)
    first = server.batcher.ask(1)
    await asyncio.sleep(0)
    later = [server.batcher.ask(number) for number in (1, 2, 1, 1)]
    later[0].cancel()
    server.let(2)
    assert await asyncio.gather(first, *later[1:]) == [2, 4, 2, 2]
    assert server.batches == [[1], [1, 2]]


async def test_a_drained_batcher_answers_accepted_requests_and_refuses_new_ones() -> None:
    server = Server(max_batch=1)
    asked = [server.batcher.ask(1), server.batcher.ask(2)]
    server.let(1)
    assert not await server.batcher.drain(0)
    with pytest.raises(Unavailable, match="closed"):
        server.batcher.ask(3)
    server.let(1)
    assert await server.batcher.drain(60)
    assert await asyncio.gather(*asked) == [2, 4]


async def test_closing_ends_all_requests_with_their_true_outcome() -> None:
    server = Server()
    before = asyncio.all_tasks()
    sent = server.batcher.ask(1)
    await asyncio.sleep(0)
    waiting = server.batcher.ask(2)
    await server.batcher.close()
    assert asyncio.all_tasks() == before
    errors = await errors_of(sent, waiting)
    assert [error.outcome for error in errors] == [Outcome.UNKNOWN, Outcome.NOT_APPLIED]
    assert server.batches == [[1]]
    with pytest.raises(Unavailable, match="closed"):
        server.batcher.ask(3)
    await server.batcher.close()


async def test_closing_before_the_first_batch_applies_nothing() -> None:
    server = Server()
    asked = server.batcher.ask(1)
    await server.batcher.close()
    assert [error.outcome for error in await errors_of(asked)] == [Outcome.NOT_APPLIED]
    assert server.batches == []
