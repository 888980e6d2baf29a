"""Converts the Celery messages that Coterie 0.2 has left in the outbox."""

from typing import Any

import msgspec
from django.db import migrations

from coterie.django.project import app

__all__ = ["Migration"]


def _convert(apps: Any, schema_editor: Any) -> None:
    from coterie._ops.migrations.format_5.records import convert_celery_arguments

    rows = apps.get_model("coterie", "Outbox").objects.using(schema_editor.connection.alias)
    for id_, encoded in rows.exclude(body=None).values_list("id", "body").iterator(chunk_size=100):
        try:
            body = msgspec.msgpack.decode(encoded, type=dict)
            content = msgspec.msgpack.decode(app.payload_hook.decode(body["content"]), type=dict)
        except msgspec.DecodeError:  # A node reports a damaged row, and keeps it.
            continue
        arguments = convert_celery_arguments(content.get("arguments", b""))
        if arguments is not None:
            content["arguments"] = arguments
            body["content"] = app.payload_hook.encode(msgspec.msgpack.encode(content))
            rows.filter(id=id_).update(body=msgspec.msgpack.encode(body))


class Migration(migrations.Migration):
    dependencies = (("coterie", "0004_run_permissions"),)
    operations = (migrations.RunPython(_convert, migrations.RunPython.noop),)
