"""Describes declared types as the fields of a form, with which the console starts runs and sends signals."""

import inspect
from typing import Any, Literal

import msgspec
from msgspec import inspect as types

from coterie._core.codec import Codec, fields_of
from coterie._core.codec.conversions import portable_type
from coterie._core.codec.descriptions import DICTS, LISTS, described, is_model
from coterie._core.codec.foreign import scalar_type
from coterie._core.kernel.runtime import Runtime
from coterie._core.runs.queues import needs_keys
from coterie._core.runs.ready_queues import EXTERNAL
from coterie._core.tasks.signals import Signal
from coterie._core.tasks.updates import Update
from coterie._core.tasks.workflow import Workflow
from coterie._core.telemetry.secrets import Secrets, holds_secret, is_secret_name

from .registry import query
from .run_changes import find_workflow
from .values import masked_json

_MAX_DEPTH = 3
"""Deeper objects are typed as JSON."""
_TEXTS = (
    types.StrType,
    types.BytesType,
    types.DateTimeType,
    types.DateType,
    types.TimeType,
    types.TimeDeltaType,
    types.UUIDType,
    types.DecimalType,
)
_NAMES = {types.UUIDType: "UUID", types.DecimalType: "Decimal", types.AnyType: "Any", types.NoneType: "None"}
_EXAMPLES = {
    types.BytesType: "Base64",
    types.DateTimeType: "2027-01-31T09:00:00Z",
    types.DateType: "2027-01-31",
    types.TimeType: "09:00:00",
    types.TimeDeltaType: "PT90S",
}

Kind = Literal["text", "number", "boolean", "choice", "json", "object", "none"]


class FormField(msgspec.Struct, kw_only=True):
    """How a value is entered. An `object` is entered as its `parts`, and `none` needs no input."""

    name: str
    kind: Kind
    type: str
    """The type as Python writes it."""
    is_required: bool
    is_nullable: bool
    is_secret: bool
    default: str | None = None
    """As JSON."""
    example: str = ""
    choices: list[str] = []
    """As JSON."""
    parts: list[FormField] = []


class Form(msgspec.Struct, frozen=True):
    """The form for the arguments of a task or a workflow, or for the value of a signal."""

    name: str
    doc: str
    value: FormField
    takes_key: bool = False
    """Whether the runs have a queue, and so may have a key in it."""
    needs_key: bool = False


class RunForms(msgspec.Struct, frozen=True):
    """The forms for what an operator can start or send, by name."""

    starts: list[Form]
    signals: list[Form]


@query("runs start", data=True)
async def run_forms(runtime: Runtime) -> RunForms:
    """Return the forms for the app's signals, and for the newest version of each task and workflow."""
    app = runtime.app
    definitions = [each._definition for each in app.declared(Workflow).values()]
    starts = []
    for name in sorted({each.base for each in definitions if not each.is_built_in and each.pool != EXTERNAL}):
        newest = find_workflow(app, name)._definition
        summary = inspect.cleandoc(newest.function.__doc__ or "").partition("\n\n")[0]
        queue = newest.queue
        needs_key = needs_keys(queue)
        starts.append(Form(name, summary, form_of(newest.arguments), queue is not None, needs_key))
    signals = [
        Form(name, "", form_of(signal._codec))
        for name, signal in sorted(app.declared(Signal).items())
        if not isinstance(signal, Update)
    ]
    return RunForms(starts, signals)


def form_of(codec: Codec[Any]) -> FormField:
    """Return the field for a whole value of the codec's type."""
    return _field("value", codec.info, is_required=True, depth=0)


def _field(name: str, info: types.Type, *, is_required: bool, depth: int) -> FormField:
    members = _members(info)
    others = [each for each in members if not isinstance(each, types.NoneType)]
    is_nullable = len(others) < len(members)
    only = others[0] if len(others) == 1 else types.AnyType()
    field = FormField(
        name=name,
        kind=_kind(only) if others else "none",
        type=_type_name(info),
        is_required=is_required,
        is_nullable=is_nullable,
        is_secret=is_secret_name(name) or holds_secret(info),
        example=_EXAMPLES.get(type(only), ""),
        choices=[msgspec.json.encode(each).decode() for each in _choices(only)],
    )
    if _is_object(only) and is_required and not is_nullable and depth < _MAX_DEPTH:
        field.kind = "object"
        field.parts = [_part(each, depth + 1) for each in fields_of(only)]
    return field


def _part(declared: types.Field, depth: int) -> FormField:
    field = _field(declared.encode_name, declared.type, is_required=declared.required, depth=depth)
    if declared.default is not msgspec.NODEFAULT and not field.is_secret:
        secrets = Secrets()
        field.default = masked_json(secrets.collect(declared.default), secrets)
    return field


def _members(info: types.Type) -> list[types.Type]:
    """Return the members of a union, or else the type itself, without annotations."""
    if isinstance(info, types.Metadata):
        return _members(info.type)
    if isinstance(info, types.UnionType):
        return [member for each in info.types for member in _members(each)]
    return [info]


def _is_object(info: types.Type) -> bool:
    """Return whether the JSON of a type is an object that has nothing but the type's fields."""
    if isinstance(info, types.StructType):
        return not info.array_like and info.tag is None
    if isinstance(info, types.CustomType):  # A pydantic model, unless it has a field without a description.
        return 0 < len(fields_of(info)) == len(getattr(info.cls, "model_fields", ()))
    return isinstance(info, (types.DataclassType, types.TypedDictType))


def _kind(info: types.Type) -> Kind:
    if _choices(info):
        return "choice"
    if isinstance(info, types.BoolType):
        return "boolean"
    if isinstance(info, (types.IntType, types.FloatType)):
        return "number"
    if isinstance(info, types.CustomType) and not is_model(info.cls):  # Such as `Path` or `SecretStr`.
        standard = portable_type(info.cls) or scalar_type(info.cls) or str
        return _kind(described(standard) or types.AnyType())
    return "text" if isinstance(info, _TEXTS) else "json"


def _choices(info: types.Type) -> list[object]:
    if isinstance(info, types.EnumType):
        return [member.value for member in info.cls]
    return list(info.values) if isinstance(info, types.LiteralType) else []


def _type_name(info: types.Type) -> str:
    members = _members(info)
    if len(members) > 1:
        return " | ".join(map(_type_name, members))
    [info] = members
    if hasattr(info, "cls"):
        return str(getattr(info.cls, "__name__", info.cls))
    if isinstance(info, types.LiteralType):
        return "Literal"
    if isinstance(info, LISTS):
        return f"list[{_type_name(info.item_type)}]"
    if isinstance(info, DICTS):
        return f"dict[{_type_name(info.key_type)}, {_type_name(info.value_type)}]"
    return _NAMES.get(type(info), type(info).__name__.removesuffix("Type").lower())
