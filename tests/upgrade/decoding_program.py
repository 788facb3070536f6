"""Decodes messages with whichever version it imports. Each line of the given file is "Request HEX" or "Reply HEX".

For each it prints a line of JSON: the decoded value, and the value encoded again.
"""

import json
import sys
from pathlib import Path

import attrs

from shardraft.wire.client import decode_reply, decode_request, encode_reply, encode_request

CODECS = {"Request": (decode_request, encode_request), "Reply": (decode_reply, encode_reply)}


def fields_of(value):
    if attrs.has(type(value)):
        return {field.name: fields_of(getattr(value, field.name)) for field in attrs.fields(type(value)) if field.eq}
    if isinstance(value, tuple | list):
        return [fields_of(each) for each in value]
    return repr(value)


def decoded(root, message):
    decode, encode = CODECS[root]
    value = decode(bytes.fromhex(message))
    return fields_of(value), encode(value).hex()


if __name__ == "__main__":
    for line in Path(sys.argv[1]).read_text().splitlines():
        print(json.dumps(decoded(*line.split())))
