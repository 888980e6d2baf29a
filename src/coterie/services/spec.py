"""The description of a service: its methods, their parameters and results, read from the class."""

import copy
import hashlib
import inspect
import re
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Iterable
from itertools import compress
from operator import attrgetter
from types import GenericAlias
from typing import Any, get_args, get_origin, get_type_hints

import msgspec

from coterie._core.codec.annotations import signature_of, unaliased
from coterie._core.codec.descriptions import decodable, fields_of, parts
from coterie._core.codec.digests import canonical_digest, is_default
from coterie._core.codec.hooks import UNENCODABLE, UNREADABLE, Buffer, type_name
from coterie._core.codec.immutable import is_immutable
from coterie._core.codec.tags import as_plain_data, combined, parts_of
from coterie._core.codec.unknown import Find, field_finder
from coterie._core.codec.values import Codec, codec_for
from coterie._core.concurrency.synchronous.plain import is_plain
from coterie._core.kernel.remote_methods import method_in
from coterie.errors import InvalidArgument, InvalidConfiguration, NotFound, RemoteError, TooLarge

from .methods import method_of, substituted, typevars_of
from .resilience import Policy, Priority, QueueConfig
from .resilience.limiter import check_limit

_STREAMS = (AsyncIterator, AsyncIterable, AsyncGenerator)
_astuple = msgspec.structs.astuple

_DIGEST_BYTES = 20
_SCALARS = (
    msgspec.inspect.BoolType,
    msgspec.inspect.DateTimeType,
    msgspec.inspect.DateType,
    msgspec.inspect.DecimalType,
    msgspec.inspect.EnumType,
    msgspec.inspect.FloatType,
    msgspec.inspect.IntType,
    msgspec.inspect.LiteralType,
    msgspec.inspect.NoneType,
    msgspec.inspect.StrType,
    msgspec.inspect.TimeDeltaType,
    msgspec.inspect.TimeType,
    msgspec.inspect.UUIDType,
)


class Admission(msgspec.Struct, frozen=True, kw_only=True):
    """The concurrency limit of a service or a method on each node, with its queue for excess calls."""

    limit: int
    queue: QueueConfig = msgspec.field(default_factory=QueueConfig)
    """How many calls wait when the limit is reached, and for how long."""

    def __post_init__(self) -> None:
        check_limit(self.limit)


class ParameterSpec(msgspec.Struct, frozen=True, kw_only=True):
    """One parameter of a method; `default` is `inspect.Parameter.empty` when it must be given."""

    name: str
    type: Any
    default: object = inspect.Parameter.empty

    @property
    def required(self) -> bool:
        return self.default is inspect.Parameter.empty


class UnreadableResult(RemoteError):
    """A call has succeeded, but its result does not fit the declaration in this process."""


class MethodSpec(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """One callable method of a service."""

    service: str
    name: str
    parameters: tuple[ParameterSpec, ...]
    returns: Any
    """The type of the result, or of one item of a stream."""
    streaming: bool
    doc: str
    arguments_json: Codec[Any]
    """The codec of a Struct that holds the method's arguments, with one field for each parameter."""
    result: Codec[Any]

    target: str
    """The name by which the method is called: `Service.method`."""
    targets: dict[object, tuple[str, Codec[Any]]] = msgspec.field(default_factory=dict)
    """Caches wire names such as `Shop.buy(order)`, each with the codec of its arguments.

    The key is the count of positional arguments, and the keywords.
    """
    idempotent: bool = False
    """Whether the method can be called again without harm (`@idempotent`)."""
    priority: Priority = 1
    """The priority of calls that queue for a concurrency limit, from 0 (highest) to 3."""
    keeps_replies: bool = False
    """Whether the method's replies are stored by idempotency key, to deduplicate calls."""
    repeatable: bool = False
    """Whether an interrupted call may run again from the top, so that the method needs no journal."""
    is_reentrant: bool = False
    """Whether this is a read-only (`@reentrant`) method of an actor."""
    policy: Policy | None = None
    """The policy of the method itself (`@policy`), if it has one."""
    admission: Admission | None = None
    """The method's own concurrency limit (`@limit`), if it has one."""
    max_age_s: int = 0
    """How long HTTP caches may keep the method's results. 0 unless the method is `@cacheable`."""

    def __repr__(self) -> str:
        return f"MethodSpec({self.target})"

    @property
    def is_naturally_idempotent(self) -> bool:
        """Whether the method is safe to repeat without a stored reply."""
        return self.idempotent and not self.keeps_replies

    @property
    def honours_keys(self) -> bool:
        """Whether a call that has an idempotency key takes effect only once, and has its reply stored."""
        return not (self.is_naturally_idempotent or self.streaming or self.max_age_s)

    def named(self, arguments: tuple[object, ...]) -> dict[str, object]:
        """Return the arguments of a call, which are in the order of the parameters, by name."""
        return {each.name: value for each, value in zip(self.parameters, arguments, strict=False)}

    def encode_call(self, args: tuple[object, ...], kwargs: dict[str, object]) -> tuple[str, bytes]:
        """Encode a call's arguments, and return the request's target and body.

        The target names the arguments, as in `Shop.buy(order,count)`, and the body holds their values. A node
        of another version thus matches arguments by name, rejects unknown ones, and uses its own defaults for
        omitted ones. If the arguments contain objects, the target ends with a digest of their field names.
        The receiver searches the body for unknown fields only if its own digest differs.

        Raises `InvalidArgument` if the arguments do not match the signature, or cannot be encoded.
        """
        given: Any = len(args)
        if kwargs:
            given = (given, *kwargs)
            args = (*args, *kwargs.values())
        try:
            target, codec = self.targets[given]
        except KeyError:
            target, codec = self._target(args, given)
        try:
            return target, codec.encode(args)
        except UNENCODABLE as error:
            raise self._unsendable(target, args, error) from error

    def _target(self, args: tuple[object, ...], given: Any) -> tuple[str, Codec[Any]]:
        """Build a call's entry in `targets`. Raises `InvalidArgument` unless it matches the signature."""
        count, *names = given if isinstance(given, tuple) else (given,)
        try:
            self.arguments_json.type(*args[:count], **dict(zip(names, args[count:], strict=True)))
        except TypeError as error:
            raise InvalidArgument(f"{self.target}: {str(error)[:1].lower()}{str(error)[1:]}") from None
        names = [*(parameter.name for parameter in self.parameters[:count]), *names]
        target = self.target
        if names:
            target += f"({','.join(names)}){self._fields(names)}"
        self.targets[given] = target, self._codec_of(names)
        return self.targets[given]

    def _codec_of(self, names: Iterable[str]) -> Codec[Any]:
        """Return the codec for a tuple of the arguments of these parameters."""
        types = {parameter.name: parameter.type for parameter in self.parameters}
        return codec_for(GenericAlias(tuple, tuple(types[name] for name in names)))

    def _fields(self, given: Iterable[str]) -> str:
        """Return `#` and a digest of the field names in the `given` parameters' types, or "" if none."""
        types = {field.name: field.type for field in fields_of(self.arguments_json.info)}
        inside = parts([types[name] for name in given], in_models=True)
        names = [part.encode_name for part in inside if isinstance(part, msgspec.inspect.Field)]
        if names:
            return f"#{hashlib.blake2b(' '.join(names).encode(), digest_size=3).hexdigest()}"
        return ""

    def _unsendable(self, target: str, args: tuple[object, ...], error: Exception) -> InvalidArgument:
        """Return the error that names the argument that cannot be encoded."""
        if isinstance(error, TooLarge):
            return TooLarge(f"{self.target}: {error.message}", hint=error.hint)
        if isinstance(error, InvalidArgument):
            return self.bad_argument(target, str(error.__cause__))
        types = {parameter.name: parameter.type for parameter in self.parameters}
        for name, value in zip(names_in(target), args, strict=True):
            try:
                codec_for(types[name]).encode(value)
            except UNENCODABLE as problem:
                return InvalidArgument(f"{self.target}: parameter `{name}`: {problem}")
        return InvalidArgument(f"{self.target}: {error}")

    def decoder(self, target: str) -> Callable[[Buffer], tuple[object, ...]]:
        """Return a function that decodes the body of a request for `target` into positional arguments.

        That function may raise any of `UNREADABLE`. Raises `NotFound` if `target` omits a required parameter
        or names an unknown one. Unknown parameters that `stored_call` has marked with `=` are ignored.
        """
        given = names_in(target)
        parameters = {parameter.name: parameter for parameter in self.parameters}
        written = target.partition("(")[2].partition(")")[0].split(",")
        kept = [not name.endswith("=") or name[:-1] in parameters for name in written]
        if not all(kept):
            read_kept = self.decoder(with_names(target, compress(given, kept)))
            return lambda body: read_kept(
                combined([*compress(parts_of(body, list[msgspec.Raw]), kept)], list)
            )
        missing = [p.name for p in self.parameters if p.required and p.name not in given]
        if missing or len(set(given)) < len(given) or not parameters.keys() >= set(given):
            known = ", ".join(p.name if p.required else f"{p.name}=..." for p in self.parameters)
            raise NotFound(
                f"this node cannot accept the call {self.target}({', '.join(given)})",
                hint=f"this version of the program has {self.target}({known})",
            )
        codec = self._codec_of(given)
        read: Callable[[Buffer], tuple[object, ...]] = codec.read
        if not target.endswith(self._fields(given)):
            ignored = target.partition(")")[2].partition("?")[2].split(",")
            read = self._strict(read, field_finder(codec.info, ignored=ignored))
        if given == tuple(parameters):
            return read
        fields: list[Any] = [(name, parameters[name].type) for name in given]
        fields += [(p.name, p.type, _default(p.default)) for p in self.parameters if p.name not in given]
        struct = msgspec.defstruct(self.name, fields)
        if [field[0] for field in fields] == list(parameters):
            return lambda body: _astuple(struct(*read(body)))
        in_order = attrgetter(*parameters)
        return lambda body: in_order(struct(*read(body)))

    def _strict(
        self, read: Callable[[Buffer], tuple[object, ...]], find: Find | None
    ) -> Callable[[Buffer], tuple[object, ...]]:
        """Wrap the decoder `read`, so that it raises `NotFound` for fields unknown to this version.

        Otherwise the method might store the argument, and silently lose those fields.
        """
        if find is None:
            return read

        def read_known(body: Buffer) -> tuple[object, ...]:
            arguments = read(body)
            found = find(as_plain_data(body))
            if found:
                raise NotFound(
                    f"an argument of {self.target} has a field {found[1]!r}, which this version does not "
                    "declare"
                )
            return arguments

        return read_known

    def given(self, arguments: tuple[object, ...]) -> dict[str, object]:
        """Return the arguments by name, without those that have their default."""
        pairs = zip(self.parameters, arguments, strict=True)
        return {
            each.name: value for each, value in pairs if each.required or not is_default(value, each.default)
        }

    @property
    def is_harmless(self) -> bool:
        """Whether a fallback may replace a call even if the call may already have run."""
        return self.is_naturally_idempotent or self.is_reentrant

    def digest(self, arguments: tuple[object, ...]) -> bytes:
        """Hash a call's arguments. Defaults are left out, so a new optional parameter changes no hash."""
        return canonical_digest(self.given(arguments), _DIGEST_BYTES)

    def decode_result(self, body: Buffer) -> Any:
        """Return the result, or the item of a stream, in `body`; raise `UnreadableResult` otherwise."""
        read = self.result.read
        try:
            return read(body)
        except UNREADABLE as error:
            raise UnreadableResult(self.bad_result(error).message) from error

    def encode_result(self, result: object) -> bytes:
        """Encode what the method has returned. A value of another type is the service's fault."""
        try:
            return self.result.encode(result)
        except TooLarge:
            raise
        except InvalidArgument as error:
            raise self.bad_result(error.__cause__) from error

    def bad_result(self, problem: BaseException | None) -> RemoteError:
        """Return the error for a result that is not of the declared type."""
        return RemoteError(f"{self.target} did not return {type_name(self.returns)}: {problem}")

    def decode_named(self, data: Buffer | str) -> Any:
        """Decode a JSON object of named arguments into a Struct with one field for each parameter.

        Raises `InvalidArgument` that names the parameter and says what was expected.
        """
        try:
            return self.arguments_json.decode_json(data)
        except InvalidArgument as error:
            problem = re.sub(r" - at `\$\.?(.+)`$", r" at parameter `\1`", str(error.__cause__))
            expects = ", ".join(f"{p.name}: {type_name(p.type)}" for p in self.parameters)
            raise InvalidArgument(
                f"{self.target}: {problem[:1].lower()}{problem[1:]}", hint=f"it takes ({expects})"
            ) from error

    def bad_argument(self, target: str, problem: str) -> InvalidArgument:
        """Return the error for a body that msgspec could not read, with the name of the argument at fault."""
        found = re.search(r" - at `\$\[(\d+)\](.*)`$", problem)
        if found is not None:
            name = names_in(target)[int(found[1])]
            what = problem[: found.start()]
            return InvalidArgument(
                f"{self.target}: parameter `{name}{found[2]}`: {what[:1].lower()}{what[1:]}"
            )
        return InvalidArgument(f"{self.target}: {problem[:1].lower()}{problem[1:]}")


def names_in(target: str) -> tuple[str, ...]:
    """Return the argument names in a request target such as `Shop.buy(order,count)`."""
    names = target.partition("(")[2].partition(")")[0]
    return tuple(names.replace("=", "").split(",")) if names else ()


def with_names(target: str, names: Iterable[str]) -> str:
    """Replace the argument names in a request target such as `Shop.buy(order,count)`."""
    return f"{method_in(target)}({','.join(names)}){target.partition(')')[2]}"


class ServiceSpec(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """A service: a class whose public methods can be called from anywhere."""

    name: str
    cls: type[object]
    methods: dict[str, MethodSpec]
    doc: str
    policy: Policy | None = None
    """The policy of the service itself, if it has one."""
    admission: Admission | None = None
    """The service's own concurrency limit, if it has one."""

    def __repr__(self) -> str:
        return f"<service {self.name!r}>"


def describe(
    cls: type[object],
    name: str | None = None,
    *,
    policy: Policy | None = None,
    limit: int | None = None,
    queue: QueueConfig | None = None,
) -> ServiceSpec:
    """Return the description of a service, given its class.

    Every public method (no leading underscore) must have annotated parameters.
    Raises `InvalidConfiguration`, with the names of the class, the method and the parameter at fault.
    """
    if not isinstance(cls, type):
        raise InvalidConfiguration(f"a service must be a class, got {cls!r}")
    service = name or cls.__name__
    methods = {}
    for attribute in dir(cls):
        if attribute.startswith("_"):
            continue
        function = method_of(cls, attribute)
        if function is not None:
            methods[attribute] = describe_method(service, attribute, function, typevars_of(cls, attribute))
    if not methods:
        raise InvalidConfiguration(
            f"the service {service} has no public method",
            hint="add one: `async def greet(self, name: str) -> str`",
        )
    return ServiceSpec(
        name=service,
        cls=cls,
        methods=methods,
        doc=inspect.getdoc(cls) or "",
        policy=policy,
        admission=admission_of(f"the service {service}", limit, queue),
    )


def admission_of(who: str, limit: int | None, queue: QueueConfig | None) -> Admission | None:
    """Validate and combine the `limit` and `queue` options. `who` names their owner in error messages."""
    if limit is not None:
        return Admission(limit=limit, queue=queue or QueueConfig())
    if queue is not None:
        raise InvalidConfiguration(
            f"{who} sets queue= without limit=, so no call would ever wait", hint="set limit=..."
        )
    return None


def describe_method(
    service: str, name: str, function: Callable[..., object], typevars: dict[Any, Any]
) -> MethodSpec:
    """Build a method's `MethodSpec`. Raises `InvalidConfiguration` if it cannot be called remotely."""
    where = f"{service}.{name}"
    streaming = inspect.isasyncgenfunction(function)
    may_be_plain = is_plain(function) and not inspect.isgeneratorfunction(function)
    if not (streaming or may_be_plain or inspect.iscoroutinefunction(function)):
        raise InvalidConfiguration(
            f"{where} must be `async def`, because it yields or returns an awaitable",
            hint="make it async, or rename it with a leading underscore to keep it private",
        )
    hints = _hints(where, function, typevars)
    mark = getattr(function, "__coterie_idempotent__", None)
    if mark is not None and streaming:
        raise InvalidConfiguration(
            f"{where} is a stream and cannot be @idempotent", hint="a stream that has begun is never repeated"
        )
    if streaming and hasattr(function, "__coterie_admission__"):
        raise InvalidConfiguration(
            f"{where} is a stream, so it cannot have a limit",
            hint="remove @limit; @service(app, limit=...) does not count streams either",
        )
    parameters = _parameters(where, function, hints)
    returns = _result_type(where, unaliased(hints.get("return", Any)), streaming=streaming)
    fields: list[Any] = [
        (p.name, decodable(p.type), *([] if p.required else [_default(p.default)])) for p in parameters
    ]
    try:
        arguments = msgspec.defstruct(f"{service}_{name}", fields, forbid_unknown_fields=True)
    except TypeError as error:
        raise InvalidConfiguration(f"{where}: {error}") from error
    try:
        for each in parameters:
            _check_parameter(each)
        codec: Any = codec_for(arguments)
        method = MethodSpec(
            service=service,
            name=name,
            target=where,
            parameters=tuple(parameters),
            returns=returns,
            streaming=streaming,
            doc=inspect.getdoc(function) or "",
            arguments_json=codec,
            result=codec_for(returns),
            idempotent=mark is not None,
            keeps_replies=mark in {"kept", "repeatable"},
            repeatable=mark == "repeatable",
            is_reentrant=hasattr(function, "__coterie_reentrant__"),
            policy=getattr(function, "__coterie_policy__", None),
            priority=getattr(function, "__coterie_priority__", 1),
            admission=getattr(function, "__coterie_admission__", None),
            max_age_s=getattr(function, "__coterie_max_age_s__", 0),
        )
    except InvalidConfiguration as error:
        shown = ", ".join(f"{p.name}: {type_name(p.type)}" for p in parameters)
        raise InvalidConfiguration(
            f"{where}({shown}) -> {type_name(returns)}: {error.message}", hint=error.hint
        ) from error
    if method.max_age_s:
        _check_cacheable(method)
    return method


def _check_cacheable(method: MethodSpec) -> None:
    if method.streaming:
        raise InvalidConfiguration(
            f"{method.target} is a stream and cannot be @cacheable", hint="return a list instead"
        )
    if method.keeps_replies:
        raise InvalidConfiguration(
            f"{method.target} stores its replies by idempotency key, so it cannot be @cacheable",
            hint="if it only reads, write @idempotent(by_nature=True)",
        )
    wrappers = (msgspec.inspect.Metadata, msgspec.inspect.UnionType)
    for each in method.parameters:
        if not all(isinstance(part, _SCALARS + wrappers) for part in parts(codec_for(each.type).info)):
            raise InvalidConfiguration(
                f"{method.target} is @cacheable, but a URL cannot hold `{each.name}: {type_name(each.type)}`",
                hint="take only text, numbers, bools, enums, UUIDs, dates and times",
            )


def _hints(where: str, function: Callable[..., object], typevars: dict[Any, Any]) -> dict[str, Any]:
    of_class = {each.__name__: each for each in typevars}  # `class Base[T]` does not put T into its module.
    try:
        return {
            parameter: substituted(hint, typevars, f"{where}: `{parameter}`")
            for parameter, hint in get_type_hints(function, localns=of_class, include_extras=True).items()
        }
    except NameError as error:
        raise InvalidConfiguration(
            f"an annotation of {where} cannot be resolved: {error}",
            hint="define it above the class, at module level, and not under `if TYPE_CHECKING`",
        ) from error


def _parameters(where: str, function: Callable[..., object], hints: dict[str, Any]) -> list[ParameterSpec]:
    declared = list(signature_of(function).parameters.values())
    if not declared or declared[0].kind not in {
        inspect.Parameter.POSITIONAL_OR_KEYWORD,
        inspect.Parameter.POSITIONAL_ONLY,
    }:
        raise InvalidConfiguration(f"{where} must take `self`", hint="make it a method: `async def f(self)`")
    parameters: list[ParameterSpec] = []
    for parameter in declared[1:]:
        if parameter.kind not in {parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY}:
            raise InvalidConfiguration(
                f"{where}: the parameter {parameter} cannot be *args, **kwargs or positional-only"
            )
        if parameter.name not in hints:
            raise InvalidConfiguration(f"{where}: the parameter {parameter.name!r} has no type annotation")
        described = ParameterSpec(name=parameter.name, type=hints[parameter.name], default=parameter.default)
        if described.required and parameters and not parameters[-1].required:
            raise InvalidConfiguration(
                f"{where}: the parameter {parameter.name!r} has no default, but follows one with a default",
                hint="put parameters without a default first, even if they are keyword-only",
            )
        parameters.append(described)
    return parameters


def _result_type(where: str, returns: Any, *, streaming: bool) -> Any:
    """Return the type of the result, or of one item of a stream, from the annotation of a method."""
    is_stream = returns in _STREAMS or get_origin(returns) in _STREAMS
    if is_stream and not streaming:
        raise InvalidConfiguration(
            f"{where} is annotated to return a stream, but has no `yield`",
            hint="a streaming method is an async generator: `async for item in source: yield item`",
        )
    if streaming and not is_stream and returns is not Any:
        raise InvalidConfiguration(
            f"{where} yields items, but is annotated to return {type_name(returns)}",
            hint=f"annotate it with the type of an item: `-> AsyncIterator[{type_name(returns)}]`",
        )
    if is_stream:
        return next(iter(get_args(returns)), Any)
    return None if returns is type(None) else returns


def _check_parameter(parameter: ParameterSpec) -> None:
    """Raise `InvalidConfiguration` if a parameter's type or default value cannot be encoded."""
    codec = codec_for(parameter.type)
    if not parameter.required:
        codec.check_default(parameter.name, parameter.default)


def _default(value: object) -> object:
    # All calls would share a mutable default, so a factory copies it.
    if is_immutable(value):
        return value
    return msgspec.field(default_factory=lambda: copy.deepcopy(value))
