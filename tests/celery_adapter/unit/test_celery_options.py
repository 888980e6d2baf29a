"""What a node refuses of a Celery app, and what a sender does."""

from typing import Any
from unittest.mock import patch

import pytest
from celery import Celery
from kombu import Exchange, Queue
from kombu.common import Broadcast

from coterie import App
from coterie._core.ports.context import current
from coterie._core.runs.client import Runs
from coterie.celery.worker import WorkerBroker
from coterie.errors import InvalidArgument, InvalidConfiguration
from coterie.testing import Cluster


def declared(**options: Any) -> WorkerBroker:
    celery = Celery("options", broker="coterie://", set_as_current=False)
    celery.conf.update(options)
    return WorkerBroker(App("options"), celery)


@pytest.mark.parametrize(
    "options",
    [
        {"broker_url": "redis://"},
        {"result_backend": "rpc://"},
        {"task_protocol": 1},
        {"worker_direct": True},
        {"task_queues": [Broadcast("everywhere")]},
    ],
    ids=lambda options: next(iter(options)),
)
async def test_an_option_that_would_change_what_tasks_do_is_refused_by_name(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidConfiguration, match=next(iter(options))):
        async with Cluster(declared(**options).app, nodes=1):
            pass


async def test_a_client_that_would_block_the_loop_of_its_node_is_refused() -> None:
    worker = declared()
    async with Cluster(worker.app, nodes=1):
        with pytest.raises(InvalidArgument, match="to_thread"):
            worker.celery.send_task("anything")


async def queue_of(path: str) -> str:
    return (await current().bindings[Runs].read(path)).routing.queue


def test_a_topic_exchange_routes_by_its_bindings() -> None:
    feeds = Exchange("feeds", type="topic")
    worker = declared(task_queues=[Queue("celery"), Queue("news", feeds, routing_key="news.#")])
    with Cluster(worker.app, nodes=1).sync:
        worker.celery.send_task("fetch", exchange="feeds", routing_key="news.sports")
        (run,) = worker.task("fetch").sync.find()
        assert worker.app.sync(queue_of)(f"fetch/{run.id}") == "news"
        with pytest.raises(InvalidArgument, match="no queue is bound"):
            worker.celery.send_task("fetch", exchange="feeds", routing_key="weather")


def test_a_routed_message_declares_only_the_queues_that_are_new() -> None:
    feeds = Exchange("feeds", type="topic")
    worker = declared(task_queues=[Queue("celery"), Queue("news", feeds, routing_key="news.#")])
    with Cluster(worker.app, nodes=1).sync:
        worker.celery.send_task("fetch", exchange="feeds", routing_key="news.sports")
        worker.celery.amqp.queues.add(Queue("weather", feeds, routing_key="weather"))
        with patch.object(Queue, "declare", autospec=True, side_effect=Queue.declare) as declare:
            worker.celery.send_task("fetch", exchange="feeds", routing_key="weather")
    assert [call.args[0].name for call in declare.call_args_list] == ["weather"]


def test_a_sender_refuses_a_url_without_an_engine() -> None:
    with pytest.raises(InvalidConfiguration, match="must name an engine"):
        declared().celery.send_task("anything")
