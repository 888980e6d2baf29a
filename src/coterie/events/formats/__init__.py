"""Event formats, which convert between an application's values and the bytes and headers of a record.

Start with `base`, which has `Format` and the simple formats. `schemas` has Avro and Protobuf, which fetch
their schemas through the client in `registry`. Formats mainly serve external topics (docs/decisions 18).
"""
