"""Typed values to bytes and back, and the frames that carry them."""

from .defaults import written_out
from .descriptions import Portable, decodable, fields_of, fingerprint, parts, portable_type
from .immutable import is_immutable
from .losses import loss_check
from .payloads import PLAIN_PAYLOADS, PayloadCodec, PayloadHook, UndecodablePayload
from .records import record_decoder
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
from .versions import UnknownFields, canonical, canonical_digest, fields_with_defaults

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
    "type_name",
    "written_out",
]
