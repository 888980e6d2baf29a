"""Serialization of typed values, and the frames that carry them.

Values are encoded with msgspec: as MessagePack on the wire and in stores, and as JSON for humans and HTTP.
The declared type drives decoding. Most modules here close a gap between msgspec and the needs of stored data:
pydantic models, unions of dataclasses, values that would silently lose fields, hostile input, and data that
two versions of an application share.

Read `values.py` first. It defines `Codec`, which ties most of the other modules together.
"""

from .defaults import with_explicit_defaults
from .descriptions import Portable, decodable, fields_of, fingerprint, parts, portable_type
from .digests import canonical, canonical_digest, fields_with_defaults, text_digest
from .immutable import is_immutable
from .losses import loss_check
from .payloads import PLAIN_PAYLOADS, PayloadCodec, PayloadHook, UndecodablePayload
from .records import record_decoder
from .screening import check_depth
from .unknown import Find, field_finder
from .values import (
    ENCODER,
    UNENCODABLE,
    UNREADABLE,
    Buffer,
    Codec,
    codec_for,
    encode_hook,
    encoder_for,
    received_hook,
    refuse_loss,
    result_codec,
    type_name,
)
from .versions import UnknownFields

__all__ = [
    "ENCODER",
    "PLAIN_PAYLOADS",
    "UNENCODABLE",
    "UNREADABLE",
    "Buffer",
    "Codec",
    "Find",
    "PayloadCodec",
    "PayloadHook",
    "Portable",
    "UndecodablePayload",
    "UnknownFields",
    "canonical",
    "canonical_digest",
    "check_depth",
    "codec_for",
    "decodable",
    "encode_hook",
    "encoder_for",
    "field_finder",
    "fields_of",
    "fields_with_defaults",
    "fingerprint",
    "is_immutable",
    "loss_check",
    "parts",
    "portable_type",
    "received_hook",
    "record_decoder",
    "refuse_loss",
    "result_codec",
    "text_digest",
    "type_name",
    "with_explicit_defaults",
]
