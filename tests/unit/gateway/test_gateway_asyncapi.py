"""`/asyncapi.json` against the schema that the AsyncAPI Initiative publishes."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import msgspec
import pydantic
import pytest
from jsonschema import Draft7Validator

from coterie import App
from coterie.gateway import GatewayConfig
from coterie.gateway.asyncapi import asyncapi
from coterie.node import Node

pytestmark = pytest.mark.exhaustive

SCHEMA = Path(sys.prefix, "share/node_modules/@asyncapi/specs/schemas/3.0.0-without-$id.json")


class Moved(msgspec.Struct, tag=True):
    to: tuple[float, float]


class Left(msgspec.Struct, tag=True):
    discriminator: str | None = None


class Click(pydantic.BaseModel):
    page: str


app = App("fleet")
trips = app.topic("trips", Moved | Left)
app.topic("clicks", Click, at="nats://ada:secret@events.example:4222/site.clicks")


@trips.subscribe(group="billing")
async def bill(_trip: Moved | Left) -> None: ...


def document() -> Any:
    return json.loads(json.dumps(asyncapi(Node(app), GatewayConfig(topics=("trips",)), "/live")))


def test_the_document_is_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    assert SCHEMA.exists(), "the schema is missing: `make test-all` installs it"
    validator = Draft7Validator(json.loads(SCHEMA.read_text()))
    validator.validate(document())
    validator.validate(asyncapi(Node(App("empty")), GatewayConfig()))
    monkeypatch.setattr("coterie.gateway.asyncapi._draft_7", lambda schema: schema)
    assert not validator.is_valid(document()), "the dialect of OpenAPI should not pass"


def test_payloads_describe_the_events() -> None:
    validator = Draft7Validator(document() | {"$ref": "#/channels/trips/messages/event/payload"})
    for event in (Moved((1, 2)), Left()):
        validator.validate(json.loads(trips.codec.encode_json(event)))
    assert not validator.is_valid({"type": "Moved", "to": [1, "2"]})


def test_it_names_groups_and_addresses_and_no_password() -> None:
    found = document()
    assert [name for name in found["operations"] if "receive" in name] == ["receive.trips.billing"]
    addresses = [each["address"] for each in found["channels"].values()]
    assert addresses == ["fleet.trips", "/live/topics/trips", "site.clicks"]
    assert found["channels"]["clicks"]["messages"]["event"]["contentType"] == "application/json"
    assert "secret" not in json.dumps(found)
