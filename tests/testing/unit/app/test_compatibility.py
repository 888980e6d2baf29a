"""What a change of a declaration means while both versions run, compared with what the codecs do."""

import json
import subprocess
import sys
from dataclasses import dataclass, make_dataclass
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import pydantic
import pytest

from coterie import App, services
from coterie._core.codec import codec_for
from coterie._core.schedules import SchedulePolicy
from coterie._ops.cli import main
from coterie.errors import InvalidArgument
from coterie.events import Json, Topic
from coterie.testing.review.compatibility import compare


def app_of(tp: Any = int, name: str = "shop") -> App:
    app = App(name)
    app.map("values", tp)
    return app


def verdicts(old: App, new: App) -> dict[str, str]:
    return {change.what: change.verdict.value for change in compare(old, new)}


def serving(service: type) -> App:
    app = App("shop")
    services.service(app)(type("Shop", (service,), {}))
    return app


class Old:
    async def plain(self, a: int, b: int = 1) -> int:
        return a

    async def gone(self) -> None: ...

    async def kind(self) -> int:
        return 1


class New:
    async def plain(self, b: int, a: int, *, c: int, d: int = 1) -> str:
        return ""

    async def added(self) -> None: ...

    async def kind(self) -> Any:
        yield 1


def test_compare_judges_changes_of_methods_and_parameters() -> None:
    assert verdicts(serving(Old), serving(Old)) == {}
    assert verdicts(serving(Old), serving(New)) == {
        "Shop.plain(b)": "two steps",
        "Shop.plain(c)": "two steps",
        "Shop.plain(d)": "compatible",
        "the result of Shop.plain": "breaks",
        "Shop.gone": "two steps",
        "Shop.added": "compatible",
        "Shop.kind": "two steps",
    }
    assert verdicts(app_of(), app_of(name="other"))["the name of the app, 'other'"] == "breaks"


class Size(Enum):
    SMALL = 1


class Sizes(Enum):
    SMALL = 1
    LARGE = 2


@dataclass
class Tree:
    value: int
    children: list[Tree]


class Model(pydantic.BaseModel):
    field: int


class NewModel(pydantic.BaseModel):
    field: int
    other: str = ""


class Closed(msgspec.Struct, forbid_unknown_fields=True):
    field: int


class Row(msgspec.Struct, array_like=True):
    field: int


class Pair(NamedTuple):
    field: int


class NewPair(NamedTuple):
    field: int
    other: int = 1


class Strict(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(extra="forbid")

    field: int


def record(**fields: Any) -> Any:
    return make_dataclass(
        "Record", [(name, *(tp if type(tp) is tuple else (tp,))) for name, tp in fields.items()]
    )


TYPES: dict[Any, list[Any]] = {
    int: [0, 7],
    float: [0.5, 1.0],
    str: ["", "a"],
    bytes: [b"a"],
    bool: [True],
    int | None: [None, 1],
    int | str: [1, "a"],
    Size: list(Size),
    Sizes: list(Sizes),
    Literal["a"]: ["a"],
    list[int]: [[1]],
    list[float]: [[0.5]],
    list[Size]: [[Size.SMALL]],
    list[Sizes]: [[Sizes.LARGE]],
    tuple[int, int]: [(1, 2)],
    dict[str, int]: [{"a": 1}],
    Annotated[int, msgspec.Meta(ge=1)]: [1],
    Tree: [Tree(1, [Tree(2, [])])],
    Model: [Model(field=1)],
    NewModel: [NewModel(field=1, other="a")],
    Closed: [Closed(1)],
    Row: [Row(1)],
    Pair: [Pair(1)],
    NewPair: [NewPair(1, 2)],
    Strict: [Strict(field=1)],
    (one := record(field=int)): [one(1)],
    (two := record(field=int, other=(str, "a"))): [two(1, "b")],
    (three := record(field=int, other=str)): [three(1, "b")],
    (four := record(field=Sizes)): [four(Sizes.LARGE)],
}


@pytest.mark.parametrize("old", TYPES, ids=str)
def test_types_judged_compatible_can_really_be_decoded(old: Any) -> None:
    for new in TYPES:
        verdict = verdicts(app_of(old), app_of(new)).get("the map 'values'", "compatible")
        if verdict == "breaks":
            continue
        for writer, reader in [(old, new)] if verdict == "two steps" else [(old, new), (new, old)]:
            for value in TYPES[writer]:
                codec_for(reader).decode(codec_for(writer).encode(value))


@pytest.mark.parametrize(
    ("old", "new", "verdict"),
    [
        (int, float, "two steps"),
        (float, int, "breaks"),
        (Size, Sizes, "two steps"),
        (Sizes, Size, "breaks"),
        (one, two, "compatible"),
        (one, three, "breaks"),
        (Model, NewModel, "compatible"),
        (int, int | None, "two steps"),
        (list[Size], list[Sizes], "two steps"),
        (Pair, NewPair, "two steps"),
        (Strict, NewModel, "two steps"),
        (Tree, Tree, None),
    ],
)
def test_compare_judges_changes_of_types(old: Any, new: Any, verdict: str | None) -> None:
    assert verdicts(app_of(old), app_of(new)).get("the map 'values'") == verdict
    readable = True
    for value in TYPES[old]:
        try:
            codec_for(new).decode(codec_for(old).encode(value))
        except InvalidArgument:
            readable = False
    assert readable == (verdict != "breaks")


async def job() -> None: ...


async def lead(lease: object) -> None: ...


def coordinating(*, seconds: float, grace_s: float, places: int, name: str) -> App:
    app = App("shop")
    app.every(seconds, name="sweep", policy=SchedulePolicy(grace_s=grace_s))(job)
    app.cron("0 2 * * *", name=f"count {name}".replace(" ", "-"))(job)
    app.leader(name)(lead)
    app.semaphore("places", places)
    for _ in range(2):
        app.lock(name)
        app.read_write_lock("both")
        app.election("both")
    return app


def test_compare_judges_changes_of_schedules_leaders_and_locks() -> None:
    old = coordinating(seconds=60, grace_s=9, places=2, name="old")
    assert verdicts(old, coordinating(seconds=60, grace_s=9, places=2, name="old")) == {}
    changes = compare(old, coordinating(seconds=30, grace_s=5, places=3, name="new"))
    assert [(change.verdict.value, change.what, change.reason.partition(":")[0]) for change in changes] == [
        ("two steps", "the lock 'old'", "new nodes do not wait for it while old ones hold it"),
        ("compatible", "the function 'count-new'", "it is new"),
        ("compatible", "the function 'count-old'", "it is gone"),
        ("compatible", "the function 'new'", "it is new"),
        ("compatible", "the function 'old'", "it is gone"),
        ("compatible", "the function 'sweep'", "its schedule has changed"),
        ("compatible", "the function 'sweep'", "its policy has changed"),
        ("compatible", "the lock 'new'", "it is new"),
        ("compatible", "the semaphore 'places'", "each version enforces its own number of permits, 2 and 3"),
    ]


def working(**functions: Any) -> App:
    app = App("shop")
    for name, function in functions.items():
        app.workflow(name=name)(function)
    return app


async def one_argument(sku: str) -> None: ...


async def two_arguments(sku: str, count: int = 1) -> None: ...


async def another_argument(count: int) -> None: ...


def test_compare_judges_changes_of_workflows() -> None:
    old = working(same=one_argument, wider=one_argument, other=one_argument, gone=one_argument)
    new = working(same=one_argument, wider=two_arguments, other=another_argument, added=one_argument)
    assert verdicts(old, new) == {
        "the workflow 'other'": "breaks",
        "the workflow 'gone'": "two steps",
        "the workflow 'wider'": "compatible",
        "the workflow 'added'": "compatible",
    }
    assert verdicts(new, old)["the workflow 'wider'"] == "breaks"


def test_compare_judges_versions_and_patches_of_workflows() -> None:

    def program(**options: Any) -> App:
        app = App("shop")
        app.workflow(name="checkout", **options)(one_argument)
        return app

    both = program()
    both.workflow(name="checkout", version=2)(two_arguments)
    assert verdicts(program(), both) == {"the workflow 'checkout@2'": "compatible"}
    (gone,) = compare(both, program())
    assert (gone.verdict, gone.what) == ("two steps", "the workflow 'checkout@2'")
    assert "--task checkout@2" in gone.reason
    what = "the workflow 'checkout'"
    assert verdicts(program(), program(patches=("gift",))) == {what: "compatible"}
    assert verdicts(program(patches=("gift",)), program()) == {what: "two steps"}


def test_compare_judges_changes_of_signals_queries_and_queues() -> None:
    def program(tp: Any, places: int, name: str) -> App:
        app = App("shop")
        app.signal("approved", tp)
        app.query("progress", tp)
        app.queue("mails", concurrency=places)
        for declare in (app.signal, app.query):
            declare(name, int)
        app.queue(name, concurrency=1)
        return app

    assert verdicts(program(int, 3, "same"), program(int, 3, "same")) == {}
    assert verdicts(program(int, 3, "old"), program(int | None, 4, "new")) == {
        "the signal 'approved'": "two steps",
        "the query 'progress'": "two steps",
        "the signal 'old'": "two steps",
        "the queue 'old'": "two steps",
        "the query 'old'": "compatible",
        "the signal 'new'": "compatible",
        "the query 'new'": "compatible",
        "the queue 'new'": "compatible",
        "the queue 'mails'": "compatible",
    }
    assert verdicts(program(int, 3, "same"), program(str, 3, "same")) == {
        "the signal 'approved'": "breaks",
        "the query 'progress'": "breaks",
    }


HELPER = "SIZE = {size}\n"
PROGRAM = """
from dataclasses import dataclass
from coterie import App
from shop_helper import SIZE

@dataclass
class Article:
    name: str
    kind: SIZE

app = App("shop")
articles = app.map("articles", Article)
"""


def test_the_command_compares_with_a_revision(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "checked_shop.py").write_text(PROGRAM)
    (tmp_path / "shop_helper.py").write_text(HELPER.format(size="int"))
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org"]
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "one"]):
        subprocess.run([*git, *words], check=True)
    check = ["check", "checked_shop.py", "--against", "git:HEAD", "--json"]

    def run() -> tuple[Any, Any]:
        with pytest.raises(SystemExit) as ended:
            main(check)
        return ended.value.code, json.loads(capsys.readouterr().out)

    assert run() == (0, {"compatible": True, "changes": []})
    (tmp_path / "shop_helper.py").write_text(HELPER.format(size="float"))
    for name in ("checked_shop", "shop_helper"):
        monkeypatch.delitem(sys.modules, name)
    code, found = run()
    assert code == 1
    assert [(each["verdict"], each["what"]) for each in found["changes"]] == [
        ("two steps", "the map 'articles'")
    ]


def publishing(tp: Any = int, group: Any = None, **options: Any) -> App:
    async def handle(_event: Any) -> None: ...

    app = App("shop")
    Topic(app, "orders", tp, **options).subscribe(**{"group": "mail"} | (group or {}))(handle)
    return app


@pytest.mark.parametrize(
    ("changed", "verdict", "reason"),
    [
        ({"tp": int | None}, "two steps", "the old version cannot read"),
        ({"tp": str}, "breaks", "the new version cannot read"),
        ({"partitions": 2}, "compatible", "16 partitions"),
        ({"format": Json()}, "breaks", "MessagePack"),
        ({"at": "amqp://events.example/orders"}, "breaks", "it has moved"),
        ({"key": str}, "compatible", "any order"),
        ({"retention_s": 60}, "compatible", "older than 60 s"),
        ({"group": {"group": "email"}}, "compatible", "renamed"),
        ({"group": {"ordered": False}}, "compatible", "weaker promise"),
        ({"group": {"start": "latest"}}, "compatible", "does not move"),
    ],
)
def test_compare_judges_changes_of_topics_and_groups(
    changed: dict[str, Any], verdict: str, reason: str
) -> None:
    worst = compare(publishing(), publishing(**changed))[0]
    assert worst.verdict == verdict
    assert reason in worst.reason
    assert not compare(publishing(**changed), publishing(**changed))


def test_compare_describes_a_task_as_a_task() -> None:
    old, new = App("shop"), App("shop")

    @old.task(name="welcome")
    def before(recipient: str) -> None: ...

    @new.task(name="welcome")
    def after(address: str) -> None: ...

    (change,) = compare(old, new)
    assert change.what == "the task 'welcome'"
    assert "@app.task(name='welcome', version=...)" in change.reason
