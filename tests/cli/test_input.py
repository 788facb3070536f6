"""Other programs' formats, ambiguous files, and the limits on input."""

import base64
import io
import json

import pytest

from shardraft.bulk import records
from shardraft.bulk.formats import LEADING_LINES_MAX, records_of_file
from shardraft.bulk.json_values import JSON_DEPTH_MAX
from shardraft.bulk.records import BadRecord, FileReading, UnreadableSource
from shardraft.cli.main import run
from shardraft.errors import InvalidArgument
from shardraft.server.startup.config_file import CONFIG_BYTES_MAX, read_config


def load(data, name="", **options):
    """Return the imported pairs, and all errors and warnings as one string."""
    reading, pairs, errors = FileReading(**options), {}, []
    try:
        for each in records_of_file(io.BytesIO(data.encode() if isinstance(data, str) else data), reading, name):
            if isinstance(each, BadRecord):
                errors.append(each.reason)
            else:
                pairs[each.key.decode()] = each.value.decode()
    except UnreadableSource as error:
        errors.append(str(error))
    return pairs, "\n".join([*errors, *reading.warnings.lines()])


@pytest.mark.parametrize(
    ("text", "encoding"), [("GRÖSSE=1", "cp1252"), ("A=1\nGRÖSSE=1", "cp1252"), ('{"key":"k","value":"表"}', "cp932")]
)
def test_a_syntax_error_that_the_encoding_causes_names_the_option(text, encoding):
    assert "--encoding" in load(text.encode(encoding))[1]
    assert load(text.encode(encoding), encoding=encoding) == load(text)


def test_an_encoding_that_contradicts_the_byte_order_mark_of_utf_8_is_refused():
    data = "id,key,value\n1,city,Rīga\n".encode("utf-8-sig")
    assert load(data, encoding="cp1252") == ({}, "its byte order mark says that this is UTF-8: leave out --encoding")
    assert load(data)[0] == load(data, encoding="UTF8")[0] == {"city": "Rīga"}


@pytest.mark.parametrize("members", ['"tags":[{"Key":"k","Value":"v"}]', '"key":"k","value":"v"'])
def test_an_ambiguous_object_needs_a_format(members):
    text = f'{{"name":"shop",{members}}}'
    pairs, said = load(text, "a.json")
    assert (pairs, "--format object" in said) == ({}, True)
    assert load(text, format="object")[0].keys() == json.loads(text).keys()
    assert load(text, format="records") == ({"k": "v"}, "left out: unknown fields (1): name")


@pytest.mark.parametrize(
    "text",
    [
        '{"key":"a","value":"c2hvcA==","base64":true}',
        '{"key":"a","value":"c2hvcA==","encoding":"base64"}',
        '[{"key":"a","flags":0,"value":"c2hvcA=="}]',
        '[{"LockIndex":0,"Key":"a","Flags":0,"Value":"c2hvcA==","CreateIndex":1,"ModifyIndex":1}]',
        "key,value,base64\na,c2hvcA==,TRUE",
    ],
)
def test_values_marked_as_base64_are_decoded(text):
    assert load(text) == ({"a": "shop"}, "")
    assert load(text, values="plain")[0] == {"a": "c2hvcA=="}


def test_unmarked_values_are_decoded_only_on_request():
    assert load("key,value\na,c2hvcA==", values="base64")[0] == {"a": "shop"}
    pairs, said = load('[{"key":"a","flags":0,"value":"red"},{"key":"b","flags":0,"value":"blue"}]')
    assert (pairs, "--values plain" in said) == ({"a": "red"}, True)


@pytest.mark.parametrize("layout", [{}, {"indent": 2, "sort_keys": True}])
def test_an_etcd_dump_is_streamed(layout, monkeypatch):
    monkeypatch.setattr(records, "RECORD_CHARACTERS_MAX", 2000)
    keys = [f"/{number}" for number in range(1000)]
    common = {"create_revision": 2, "mod_revision": 2, "lease": 7}
    rows = [{"key": base64.b64encode(key.encode()).decode(), **common} for key in keys]
    rows[0] |= {"value": "c2hvcA==", "lease": 0}
    header = {"header": {"revision": 5, "raft_term": 2}}
    text = json.dumps({**header, "kvs": rows, "more": True, "count": 1001}, **layout)
    pairs, said = load(text, lease_seconds=60)
    assert pairs == dict.fromkeys(keys, "") | {"/0": "shop"}
    assert "--limit" in said
    assert "truncated" in load(text[:-1], lease_seconds=60)[1]
    assert load(json.dumps(header, **layout)) == ({}, "")


@pytest.mark.parametrize("is_decoded", [False, True])
@pytest.mark.parametrize(
    ("options", "code", "stored"),
    [
        ([], 2, ["a/b\t1"]),
        (["--lease-ttl", "1m"], 0, ["a/b\t1", "c/d\t1\tfor 60 s"]),
        (["--exclude", "c"], 0, ["a/b\t1"]),
        (["--ttl", "5"], 0, ["a/b\t1\tfor 5 s", "c/d\t1\tfor 5 s"]),
    ],
)
def test_a_key_with_a_lease_in_etcd_never_becomes_permanent(options, code, stored, is_decoded, tmp_path, capsys):
    encode = str if is_decoded else lambda text: base64.b64encode(text.encode()).decode()
    common = {"value": encode("1"), "create_revision": 2, "mod_revision": 2}
    rows = [{"key": encode("a/b"), "lease": 0, **common}, {"key": encode("c/d"), "lease": 7, **common}]
    (dump := tmp_path / "dump.json").write_text(json.dumps(rows))
    assert run(["import", str(dump), "--dry-run", *options]) == code
    output = capsys.readouterr()
    assert output.out.splitlines()[:-2] == stored
    assert ("c/d: it had a lease in etcd, and would never expire: pass --lease-ttl" in output.err) == bool(code)


def test_a_key_with_a_session_in_consul_is_imported_and_named():
    pairs, said = load('[{"LockIndex":1,"Key":"a","Flags":0,"Value":"c2hvcA==","Session":"adf4238a"}]')
    assert (pairs, said.endswith("--exclude skips them (1): a")) == ({"a": "shop"}, True)


@pytest.mark.parametrize("name", ["", ".env.local"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_env_files(name, newline):
    lines = ["# title", "export A = 1 # why", "B=", "C=a#b=c,key,value", r'D="a\n\"b\""', "E='", '{"x": 1}', "'"]
    pairs, said = load(newline.join([*lines, "F=${A}", "G=" + "x" * 70_000, "stray", 'H="open', 'I="x"']), name)
    assert pairs.pop("G") == "x" * 70_000
    assert pairs == {"A": "1", "B": "", "C": "a#b=c,key,value", "D": 'a\n"b"', "E": '\n{"x": 1}\n', "F": "${A}"}
    assert all(part in said for part in ("not expanded (1): F", "expected NAME=value", "line 12: a quote"))


def nested(depth):
    return '{"key":"a","value":' + "[" * (depth - 1) + "]" * (depth - 1) + "}"


OVERSIZED = {
    "5000 characters": "key,value\na," + ('"' + "x" * 100 + '\n",') * 100,
    "5000 char": 'A="' + "x\n" * 3000,
    "1000 delimiters": "key,value\na" + "," * 1001,
    "1000 elements": json.dumps({"key": "a", "value": [1] * 1001}),
    f"{JSON_DEPTH_MAX} nesting": nested(JSON_DEPTH_MAX + 1),
    f"{LEADING_LINES_MAX} lines": "\n" * LEADING_LINES_MAX + "key,value",
    "500": "key,value\n" + "k" * 2000 + ",v",
}


@pytest.mark.parametrize("limit", OVERSIZED)
def test_oversized_input_names_the_limit(limit, monkeypatch):
    monkeypatch.setattr(records, "RECORD_CHARACTERS_MAX", 5000)
    monkeypatch.setattr(records, "RECORD_PARTS_MAX", 1000)
    assert f"limit of {limit}" in load(OVERSIZED[limit])[1]


def test_input_within_the_depth_limit_is_read():
    assert "a" in load(nested(JSON_DEPTH_MAX))[0]
    assert load(json.dumps({"key": "a", "value": "[" * 1000})) == ({"a": "[" * 1000}, "")


@pytest.mark.parametrize("text", ["#" * (CONFIG_BYTES_MAX + 1), "a=" + "[" * 5000, "a." * 50_000 + "a=1"], ids=len)
def test_oversized_toml_names_the_limit(text, tmp_path):
    (tmp_path / "a.toml").write_text(text)
    with pytest.raises(InvalidArgument, match="exceeds the limit of"):
        read_config(tmp_path / "a.toml")


def test_put_stops_reading_an_endless_file(cluster, capsys):
    assert run(["put", "k", "--file", "/dev/zero", "--endpoint", cluster.endpoints[0]]) == 2
    assert "value_bytes_max" in capsys.readouterr().err


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_java_properties(newline):
    text = r"""! comment \
url=jdbc\:mysql\://db/shop#x
city : Z\u00fcrich \ud83d\ude00
a\ b\=c   one, \
    two
path=C:\\tmp\\
empty
""".replace("\n", newline)
    pairs = {
        "url": "jdbc:mysql://db/shop#x",
        "city": "Zürich 😀",
        "a b=c": "one, two",
        "path": "C:\\tmp\\",
        "empty": "",
    }
    note = r"note: escapes changed these values; write \\ for a backslash (3): url, city, path"
    assert load(text, "app.properties") == load(text, format="properties") == (pairs, note)
    assert "four hexadecimal digits" in load(r"a=C:\users", "app.properties")[1]


@pytest.mark.parametrize(
    ("text", "value", "is_disputed"),
    [
        (r"'it\'s \n'", r"it's \n", False),
        (r"'dogs\''", "dogs'", False),
        ("'a\\'b\\'\nc'", "a'b'\nc", False),
        (r"'it'\''s'", "it's", False),
        ("""'it'"'"'s'""", "it's", False),
        (r"C:\temp\new", r"C:\temp\new", False),
        (r'"a\\b\$"', r"a\b$", False),
        (r"'C:\dir\'", "C:\\dir\\", True),
        (r"'a\\b'", r"a\\b", True),
        (r'"hi\!"', r"hi\!", True),
        ("`hi`", "`hi`", True),
        (r"$'a\nb'", r"$'a\nb'", True),
        (r"jdbc\:mysql", r"jdbc\:mysql", True),
    ],
)
def test_env_quoting_is_decoded_or_named_in_a_warning(text, value, is_disputed):
    pairs, said = load(f"declare -x NAME={text}\nNEXT=1\n")
    assert pairs == {"NAME": value, "NEXT": "1"}
    assert (said.startswith("warning: backslashes") and said.endswith("NAME")) if is_disputed else "warning" not in said


def test_consul_records_without_flags():
    unmarked = {"key": "b", "value": "V2VsY29tZQ=="}
    assert load(json.dumps([{"key": "a", "flags": 0, "value": "MQ=="}, unmarked])) == ({"a": "1", "b": "Welcome"}, "")
    pairs, said = load(json.dumps([unmarked, {"key": "c", "value": "password"}]))
    assert pairs == {"b": "V2VsY29tZQ==", "c": "password"}
    assert said.endswith("--values base64 decodes them (1): b")


def ttls_of(text):
    return {each.key: each.ttl_seconds for each in records_of_file(io.BytesIO(text.encode()), FileReading())}


@pytest.mark.parametrize("indent", [None, 2])
def test_an_etcd_v2_dump_is_read_with_its_ttls(indent):
    inner = {"key": "/d", "dir": True, "ttl": 9, "nodes": [{"key": "/d/b", "value": "2", "ttl": 30}]}
    nodes = [{"key": "/a", "value": "1", "modifiedIndex": 4}, inner, {"key": "/e", "dir": True}]
    text = json.dumps({"action": "get", "node": {"dir": True, "nodes": nodes}}, indent=indent)
    pairs, said = load(text)
    assert pairs == {"/a": "1", "/d/b": "2"}
    assert said.endswith("?recursive=true (1): /e")
    assert ttls_of(text) == {b"/a": None, b"/d/b": 9}


def test_a_redis_dump_keeps_its_ttls():
    line = '{"db":0,"key":"%d","ttl":%d,"type":"string","value":"v","size":1}\n'
    text = "".join(line % (ttl, ttl) for ttl in (-1, 0, 79))
    assert ttls_of(text) == {b"-1": records.PERMANENT, b"0": 0.001, b"79": 79}
    assert load(text)[1] == ""


@pytest.mark.parametrize(
    ("text", "name", "named"),
    [
        ("# settings\nshop:\n  name: x\n", "", "YAML"),
        ("names:\n  [\n  1]\n", "a.yml", "YAML"),
        ("[shop]\nname = 1\n", "", "TOML"),
        ("title = 1\n[shop]\nname = 1\n", "", "TOML"),
        ('<?xml version="1.0"?>\n<a/>', "", "XML"),
        (b"REDIS0011\xfa\x09redis-ver", "", "RDB"),
    ],
)
def test_a_format_that_is_not_read_is_named(text, name, named):
    pairs, said = load(text, name)
    assert named in said
    assert "name" not in pairs
