"""Serialization of typed values, and the frames that carry them.

Values are encoded with msgspec: as MessagePack on the wire and in stores, and as JSON for humans and HTTP.
The declared type drives decoding. Most modules here close a gap between msgspec and the needs of stored data:
pydantic models, unions of dataclasses, values that would silently lose fields, hostile input, and data that
two versions of an application share.

Read the modules in this order:

    values       `Codec`, which ties the others together, and the rule that it keeps
    writers      turns a value of a declared type into plain data, and decides what must be checked
    bulk         its shortcut for long lists
    untyped      the same where the type is `Any`; `tags` stores the types of such values
    differences  compares a value with the copy that a reader would get
    conversions  the classes that are stored as another type
"""

from .conversions import Portable, portable_type
from .defaults import with_explicit_defaults
from .descriptions import decodable, fields_of, fingerprint, parts
from .digests import canonical, canonical_digest, fields_with_defaults, text_digest
from .hooks import ENCODER, UNENCODABLE, UNREADABLE, Buffer, encode_hook, type_name
from .immutable import is_immutable
from .payloads import PLAIN_PAYLOADS, PayloadCodec, PayloadHook, UndecodablePayload
from .records import record_decoder
from .screening import check_depth
from .tags import as_plain_data, combined, parts_of
from .unknown import Find, field_finder
from .values import Codec, codec_for, received_hook, result_codec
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
    "as_plain_data",
    "canonical",
    "canonical_digest",
    "check_depth",
    "codec_for",
    "combined",
    "decodable",
    "encode_hook",
    "field_finder",
    "fields_of",
    "fields_with_defaults",
    "fingerprint",
    "is_immutable",
    "parts",
    "parts_of",
    "portable_type",
    "received_hook",
    "record_decoder",
    "result_codec",
    "text_digest",
    "type_name",
    "with_explicit_defaults",
]
