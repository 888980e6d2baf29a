"""The services as an OpenAPI 3.1 document."""

from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any, cast

import msgspec

from coterie._core.codec.hooks import encode_hook
from coterie._core.effects.error_registry import ErrorRegistry
from coterie._core.effects.outcomes import AUTO_RETRIED_STATUSES
from coterie._core.kernel.runtime import Runtime
from coterie._ops.http.config import GatewayConfig
from coterie._ops.http.problems import ArgumentFault, Problem
from coterie.errors import CoterieError

from ..resilience.keys import MAX_KEY
from ..spec import MethodSpec, ParameterSpec, ServiceSpec
from .schemas import Schema, Schemas

_STATUSES: dict[int, str] = {
    400: "The arguments, or a header of the request, are wrong; `errors` says which.",
    409: "The call conflicts with the current state.",
    413: "The body is too large.",
    415: "The body is not JSON, or is compressed.",
    422: "The idempotency key was used with other arguments.",
    429: "A rate limit was exceeded; `Retry-After` says how long to wait.",
    500: "The service failed with an error that it does not declare.",
    502: "The outcome is unknown. The call may have taken effect.",
    503: "The service is unavailable. The call had no effect.",
    504: "The deadline passed. The call may have taken effect.",
}


def openapi(
    runtime: Runtime, services: Mapping[str, ServiceSpec], config: GatewayConfig, root: str
) -> dict[str, Any]:
    """Return the OpenAPI document as plain JSON values. `root` is the gateway's mount path."""
    methods = [method for service in services.values() for method in service.methods.values()]
    schemas = MethodSchemas(methods)
    responses = _error_responses(runtime.app._errors, schemas.of_result(Problem), secured=config.secured)
    document: dict[str, Any] = {
        "openapi": "3.1.0",
        "info": {
            "title": runtime.app.name,
            "version": "1",
            "description": f"The services of {runtime.app.name}. Every error is a problem (RFC 9457).",
        },
        "servers": [{"url": root or "/"}],
        "tags": [
            {"name": service.name, "description": service.doc} if service.doc else {"name": service.name}
            for service in services.values()
        ],
        "paths": {
            f"/{method.service}/{method.name}": _operations(method, schemas, responses) for method in methods
        }
        | _PROBES,
        "components": {
            "schemas": schemas.components,
            "responses": responses,
            "parameters": _parameters(config),
        },
    }
    if config.secured:
        document["components"]["securitySchemes"] = {"token": {"type": "http", "scheme": "bearer"}}
        document["security"] = [{"token": []}]
    # The defaults in the schemas may be of any type. Encoding and decoding makes them plain values.
    return cast("dict[str, Any]", _as_json(document))


def _as_json(value: object) -> object:
    return msgspec.json.decode(msgspec.json.encode(value, enc_hook=encode_hook))


def _operations(
    method: MethodSpec, schemas: MethodSchemas, responses: Mapping[str, object]
) -> dict[str, object]:
    post = _operation(method, schemas, responses)
    if not method.max_age_s:
        return {"post": post}
    properties = schemas.arguments(method)["properties"]
    get = {name: value for name, value in post.items() if name != "requestBody"}
    get["operationId"] += ".get"
    get["parameters"] = [
        {"name": each.name, "in": "query", "required": each.required, "schema": properties[each.name]}
        for each in method.parameters
    ]
    get["responses"] = post["responses"] | {"304": {"description": "The result matches `If-None-Match`."}}
    return {"post": post, "get": get}


def _operation(method: MethodSpec, schemas: MethodSchemas, responses: Mapping[str, object]) -> dict[str, Any]:
    summary, _, description = method.doc.partition("\n")
    operation: dict[str, Any] = {
        "operationId": method.target.replace("/", "."),
        "tags": [method.service],
        "summary": summary.rstrip(".") or method.name,
        "parameters": [{"$ref": f"#/components/parameters/{name}"} for name in ("Timeout", "IdempotencyKey")],
        "requestBody": {
            "required": any(parameter.required for parameter in method.parameters),
            "content": {"application/json": {"schema": schemas.arguments(method)}},
        },
        "responses": {"200": _result(method, schemas)}
        | {name: {"$ref": f"#/components/responses/{name}"} for name in responses},
    }
    if description.strip():
        operation["description"] = description.strip()
    return operation


def _result(method: MethodSpec, schemas: MethodSchemas) -> dict[str, object]:
    schema = schemas.of_result(method.returns)
    if not method.streaming:
        return {"description": "The result.", "content": {"application/json": {"schema": schema}}}
    # OpenAPI 3.1 cannot describe a stream, so the schema of one item is in an extension.
    described = "The items, each as soon as it exists. A last line with `$error` ends a stream that failed."
    return {
        "description": described,
        "content": {
            "application/x-ndjson": {"schema": {"type": "string"}, "x-item-schema": schema},
            "text/event-stream": {"schema": {"type": "string"}, "x-item-schema": schema},
        },
    }


def _error_responses(errors: ErrorRegistry, problem: Schema, *, secured: bool) -> dict[str, object]:
    texts = dict(_STATUSES)
    if secured:
        texts[401] = "The token is missing or wrong."
    declared: dict[int, list[str]] = {}
    for name, cls, status in errors.declared():
        doc = (cls.__doc__ or "").strip().partition("\n")[0]
        answered = 502 if status in AUTO_RETRIED_STATUSES and not issubclass(cls, CoterieError) else status
        declared.setdefault(answered, []).append(f"`{name}`: {doc}" if doc else f"`{name}`")
    for status, lines in declared.items():
        texts[status] = "\n\n".join([texts.get(status, _phrase(status)), *lines])
    content = {"application/problem+json": {"schema": problem}}
    responses: dict[str, object] = {
        str(status): {"description": text, "content": content} for status, text in sorted(texts.items())
    }
    responses["default"] = {"description": "Any other error.", "content": content}
    return responses


def _phrase(status: int) -> str:
    try:
        return f"{HTTPStatus(status).phrase}."
    except ValueError:
        return "A declared error."


def _parameters(config: GatewayConfig) -> dict[str, object]:
    longest_s = max(config.max_timeout_s, config.stream_timeout_s)
    return {
        "Timeout": {
            "name": "Coterie-Timeout",
            "in": "header",
            "description": f"Seconds that the call may take; {config.timeout_s:g} by default, "
            f"{config.stream_timeout_s:g} for a stream.",
            "schema": {"type": "number", "exclusiveMinimum": 0, "maximum": longest_s},
        },
        "IdempotencyKey": {
            "name": "Idempotency-Key",
            "in": "header",
            "description": "A repeated call with the same key has one effect, where the method promises it.",
            "schema": {"type": "string", "minLength": 1, "maxLength": MAX_KEY, "pattern": "^[!-~]+$"},
        },
    }


class MethodSchemas(Schemas):
    """The JSON schemas of the arguments and results of all methods."""

    def __init__(self, methods: Sequence[MethodSpec], *, for_protobuf: bool = False) -> None:
        arguments = [each.type for method in methods for each in method.parameters]
        results = [Problem, ArgumentFault, *(method.returns for method in methods)]
        super().__init__(arguments, results, for_protobuf=for_protobuf)
        for cls in (Problem, ArgumentFault):  # They leave out what is empty, so no client may expect it.
            name = self.of_result(cls)["$ref"].rpartition("/")[2]
            for field in self.components[name]["properties"].values():
                field.pop("default", None)

    def arguments(self, method: MethodSpec) -> Schema:
        """Return the JSON schema of a method's request body, which has a property per parameter."""
        schema: Schema = {
            "type": "object",
            "properties": {parameter.name: self._parameter(parameter) for parameter in method.parameters},
            "additionalProperties": False,
        }
        required = [parameter.name for parameter in method.parameters if parameter.required]
        if required:
            schema["required"] = required
        return schema

    def _parameter(self, parameter: ParameterSpec) -> Schema:
        schema = self.of_argument(parameter.type)
        if parameter.required:
            return schema
        try:
            return {**schema, "default": _as_json(parameter.default)}
        except TypeError, ValueError:
            return schema  # The default cannot be written as JSON.


def _probe(summary: str, content_type: str, more: dict[str, object] | None = None) -> dict[str, object]:
    schema = {"type": "object"} if content_type == "application/json" else {"type": "string"}
    content = {content_type: {"schema": schema}}
    return {
        "get": {
            "summary": summary,
            "tags": ["node"],
            "responses": {"200": {"description": summary, "content": content}} | (more or {}),
        }
    }


_PROBES: dict[str, object] = {
    "/healthz": _probe("The process is alive", "application/json"),
    "/readyz": _probe(
        "The node is ready for traffic",
        "application/json",
        {
            "503": {
                "description": "The node is not ready; `reasons` says why.",
                "content": {"application/json": {"schema": {"type": "object"}}},
            }
        },
    ),
    "/metrics": _probe("Metrics for Prometheus", "text/plain"),
}
