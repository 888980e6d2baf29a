"""The index page at `/`, which lists the app's services as HTML or as JSON.

The HTML page is self-contained. Its Content Security Policy allows only its own style and script, by their
hashes, and requests to its own origin.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from coterie._core.codec.hooks import type_name
from coterie._core.kernel.runtime import Runtime
from coterie._ops.html.markup import Markup, element
from coterie._ops.html.page import Template
from coterie._ops.http.config import GatewayConfig

from ..spec import MethodSpec, ServiceSpec
from .openapi import openapi

_MAX_DEPTH = 6

_STYLE = """
body { max-width: 920px; }
nav a { margin-right: 16px; }
section > p, details p { color: var(--soft); white-space: pre-line; }
details { margin: 8px 0; padding: 10px 16px; background: var(--panel); border: 1px solid var(--line);
  border-radius: 8px; }
summary code { color: var(--soft); } summary b { color: var(--ink); }
textarea { width: 100%; padding: 8px 12px; color: inherit; background: var(--paper);
  border: 1px solid var(--edge); border-radius: 6px; resize: vertical; }
button { height: 28px; margin: 8px 0; padding: 0 12px; color: var(--paper); background: var(--ink);
  border: 0; border-radius: 6px; font: inherit; font-weight: 600; cursor: pointer; }
form pre:empty { display: none; } form pre { max-height: 384px; overflow: auto; }
"""

_SCRIPT = """
document.addEventListener("submit", async (event) => {
  event.preventDefault();
  const form = event.target, out = form.querySelector("pre"), button = form.querySelector("button");
  button.disabled = true;
  out.textContent = "…";
  const started = performance.now();
  try {
    const reply = await fetch(form.getAttribute("action"), {
      method: "POST", headers: {"Content-Type": "application/json"},
      body: form.querySelector("textarea").value});
    const head = () => reply.status + " · " + Math.round(performance.now() - started) + " ms\\n";
    const reader = reply.body.getReader(), decoder = new TextDecoder();
    let text = "";
    for (let part; !(part = await reader.read()).done; out.textContent = head() + text)
      text += decoder.decode(part.value, {stream: true});
    if ((reply.headers.get("content-type") || "").endsWith("json")) {
      try { text = JSON.stringify(JSON.parse(text), null, 2); } catch {}
    }
    out.textContent = head() + text;
  } catch (error) { out.textContent = String(error); }
  button.disabled = false;
});
"""


TEMPLATE = Template(_STYLE, _SCRIPT)


def json_index(runtime: Runtime, services: Mapping[str, ServiceSpec], root: str) -> dict[str, object]:
    """Return the JSON listing of all services and methods. `root` is the gateway's mount path."""
    return {
        "app": runtime.app.name,
        "node": runtime.name,
        "services": {
            service.name: {
                method.name: {
                    "path": f"{root}/{service.name}/{method.name}",
                    "parameters": {p.name: type_name(p.type) for p in method.parameters},
                    "returns": type_name(method.returns),
                    "stream": method.streaming,
                }
                for method in service.methods.values()
            }
            for service in services.values()
        },
        "links": {name: f"{root}/{name}" for name in _LINKS},
    }


_LINKS = ("openapi.json", "healthz", "readyz", "metrics")


def html_index(
    runtime: Runtime, services: Mapping[str, ServiceSpec], config: GatewayConfig, root: str
) -> bytes:
    """Render the HTML page that lists all services, with a form to call each method, as UTF-8."""
    document = openapi(runtime, services, config, root)
    return TEMPLATE.render(
        runtime.app.name,
        element("h1", runtime.app.name),
        element("p", f"node {runtime.name}", class_="soft"),
        element("nav", [element("a", name, href=f"{root}/{name}") for name in ("console", *_LINKS)]),
        [_service(service, document, root) for service in services.values()],
    ).encode()


def _service(service: ServiceSpec, document: dict[str, Any], root: str) -> Markup:
    methods = [_method(method, document, root) for method in service.methods.values()]
    return element("section", element("h2", service.name), element("p", service.doc), methods)


def _method(method: MethodSpec, document: dict[str, Any], root: str) -> Markup:
    path = f"/{method.service}/{method.name}"
    schema = document["paths"][path]["post"]["requestBody"]["content"]["application/json"]["schema"]
    body = msgspec.json.format(msgspec.json.encode(_example(schema, document)), indent=2).decode()
    parameters = ", ".join(f"{p.name}: {type_name(p.type)}" for p in method.parameters)
    returns = f"{'stream of ' if method.streaming else ''}{type_name(method.returns)}"
    signature = element("code", element("b", method.name), f"({parameters}) → {returns}")
    arguments = element(
        "textarea", body, rows=min(body.count("\n") + 1, 16), spellcheck="false", aria_label="arguments"
    )
    call = element("form", arguments, element("button", "Call"), element("pre"), action=f"{root}{path}")
    return element("details", element("summary", signature), element("p", method.doc), call)


def _example(schema: object, document: dict[str, Any], depth: int = 0) -> object:
    """Return a sample value for a JSON schema, to prefill a form. The value is not always valid."""
    if depth > _MAX_DEPTH or not isinstance(schema, dict):
        return None
    if "$ref" in schema:
        schema = document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
        return _example(schema, document, depth + 1)
    for known in ("default", "const"):
        if known in schema:
            return schema[known]
    for several in ("enum", "anyOf", "oneOf", "allOf"):
        if schema.get(several):
            first = schema[several][0]
            return first if several == "enum" else _example(first, document, depth + 1)
    if schema.get("type") == "object":
        properties = schema.get("properties", {})
        return {name: _example(properties[name], document, depth + 1) for name in schema.get("required", ())}
    return {"array": [], "integer": 1, "number": 1, "boolean": False, "null": None}.get(
        schema.get("type", ""), ""
    )
