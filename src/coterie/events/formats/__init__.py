"""Event formats, which convert between an application's values and the bytes and headers of a record.

Start with `base`, which has `Format` and the simple formats. `avro` and `protobuf` build on `schemas`, and
fetch their schemas through the client in `registry`. `avro_fields` and `protobuf_fields` match a schema with
the topic's type, as `shapes` describes it. `round_trips` checks that readers get what was published.
`event_types` lets one topic carry several types. Formats mainly serve external topics.
"""
