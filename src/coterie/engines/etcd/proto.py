"""Declares Protocol Buffers messages as typed classes, without a compiler.

The messages live in a descriptor pool of their own. Generated code would be tied to a version of `protobuf`,
and would claim names such as `auth.proto` in the global pool, which the application may need.
"""

from inspect import get_annotations
from types import GenericAlias
from typing import Any, cast, dataclass_transform, get_args

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

_POOL = DescriptorPool()
_SCALARS = {
    bool: FieldDescriptorProto.TYPE_BOOL,
    bytes: FieldDescriptorProto.TYPE_BYTES,
    int: FieldDescriptorProto.TYPE_INT64,  # Enums and unsigned integers have the same encoding.
    str: FieldDescriptorProto.TYPE_STRING,
}


def number(value: int) -> Any:
    """Give a field its number. To a type checker, this is the field's default."""
    return value


@dataclass_transform(kw_only_default=True)
def message[M: Message](declared: type[M]) -> type[M]:
    """Replace a class with the protobuf message that has its fields. A `list` is a repeated field.

    As in proto2, a field is sent if it was set, even to zero or to empty bytes.
    """
    name = declared.__name__
    file = FileDescriptorProto(name=name, syntax="proto2")
    fields = file.message_type.add(name=name).field
    for field_name, annotation in get_annotations(declared, eval_str=True).items():
        is_repeated = isinstance(annotation, GenericAlias)
        kind = get_args(annotation)[0] if is_repeated else annotation
        field = fields.add(name=field_name, number=getattr(declared, field_name))
        field.label = field.LABEL_REPEATED if is_repeated else field.LABEL_OPTIONAL
        if kind in _SCALARS:
            field.type = _SCALARS[kind]
        else:
            field.type = field.TYPE_MESSAGE
            field.type_name = kind.__name__
            if kind.__name__ not in file.dependency:
                file.dependency.append(kind.__name__)
    _POOL.Add(file)
    return cast("type[M]", GetMessageClass(_POOL.FindMessageTypeByName(name)))
