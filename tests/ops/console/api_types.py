"""Writes the TypeScript types of the admin API, against which `make check` checks the console's scripts."""

import json
from pathlib import Path
from typing import Any

import msgspec

from coterie._ops.admin.registry import Preview, endpoints
from coterie._ops.cli.extensions import installed_extensions

OUTPUT = Path(__file__).parents[3] / "build" / "console" / "api.d.ts"


def identifier(name: str) -> str:
    """Return a valid name for a struct. msgspec adds the module if two structs have the same name."""
    return name.replace(".", "_")


def typescript(schema: dict[str, Any]) -> str:
    """Translate the kinds of JSON Schema that msgspec writes."""
    match schema:
        case {"$ref": name}:
            return identifier(name)
        case {"anyOf": options}:
            return " | ".join(map(typescript, options))
        case {"enum": values}:
            return " | ".join(map(json.dumps, values))
        case {"prefixItems": items}:
            return f"[{', '.join(map(typescript, items))}]"
        case {"type": "array"}:
            return f"Array<{typescript(schema.get('items', {}))}>"
        case {"properties": fields}:
            # A request may leave out fields with a default. An answer has them all.
            required = schema["required"] if schema["title"].endswith("Arguments") else fields
            members = (
                f"{name}{'' if name in required else '?'}: {typescript(fields[name])}" for name in fields
            )
            return f"{{ {'; '.join(members)} }}"
        case {"type": "object"}:
            return f"Record<string, {typescript(schema.get('additionalProperties', {}))}>"
        case {"type": name}:
            return "number" if name == "integer" else name
    return "unknown"


def declarations() -> str:
    """Return a type for each struct, `Api` with all requests, and `Action` with the names of the actions."""
    known = endpoints(tuple(name for each in installed_extensions() for name in each.commands))
    types = [tp for each in known.values() for tp in (each.arguments, each.result)]
    schemas, named = msgspec.json.schema_components([*types, Preview], ref_template="{name}")
    lines = [f"export type {identifier(name)} = {typescript(schema)};" for name, schema in named.items()]
    lines.append("export interface Api {")
    translated = map(typescript, schemas)
    for name, endpoint in known.items():
        args, result = next(translated), next(translated)
        if endpoint.acts:
            lines.append(f'  "{name}/preview": {{ args: {args}; result: Preview }};')
            result = f"{{ message: string; result: {result} }}"
        lines.append(f"  {name}: {{ args: {args}; result: {result} }};")
    actions = " | ".join(f'"{name}"' for name, each in known.items() if each.acts)
    return "\n".join([*lines, "}", f"export type Action = {actions};", ""])


if __name__ == "__main__":
    OUTPUT.parent.mkdir(parents=True, exist_ok=True)
    OUTPUT.write_text(declarations())
