"""No import or export drops a TTL or a state machine, or stores wrong keys, unless an option accepts that.

Each refusal is tested with its advice, and beside an ordinary command that resembles it.
"""

import gzip
import json
import re
import shlex
from pathlib import Path

import pytest

from shardraft.bulk import prefixes
from shardraft.bulk.json_values import PIECE_CHARACTERS
from shardraft.bulk.records import Record, UnreadableSource
from tests.cli.test_input import load
from tests.cli.test_revert import Stock, hosts, router, shardraft

__all__ = ["hosts", "router", "shardraft"]


def stored(router):
    """Return the TTL of each key, in hours."""
    return {each.key.decode(): each.ttl_seconds and round(each.ttl_seconds / 3600) for each in router.scan().items()}


def advised(option, error):
    """Return ``option`` with the value that ``error`` gives it first."""
    return [option, *shlex.split(re.search(f"{option} ('.*?'|\".*?\"|[^ ,\n]+)", error)[1])]


def as_file(kind, rows):
    """Write records with the same fields, and return the file's name."""
    texts = {
        "a.csv": "\n".join(",".join(map(str, row)) for row in [rows[0], *(row.values() for row in rows)]),
        "a.jsonl": "\n".join(map(json.dumps, rows)),
        "array.json": json.dumps(rows),
        "wrapper.json": json.dumps({"items": rows}, indent=1),
    }
    Path(kind).write_text(texts[kind])
    return kind


any_kind = pytest.mark.parametrize("kind", ["a.csv", "a.jsonl", "array.json", "wrapper.json"])


@any_kind
def test_minus_one_is_permanent_despite_a_default(router, shardraft, kind):
    rows = [{"key": key, "value": "v", "ttl_seconds": ttl} for key, ttl in [("a", -1), ("b", ""), ("c", 7200)]]
    shardraft("import", as_file(kind, rows), "--ttl", "1h")
    assert stored(router) == {"a": None, "b": 1, "c": 2}


@any_kind
@pytest.mark.parametrize("name", ["ttl", "TTL (s)", "expirationTtl", "time-to-live", "expires_in"])
def test_a_ttl_under_another_name_needs_an_option(router, shardraft, kind, name):
    file = as_file(kind, [{"key": "a", "value": "v", name: 7200}])
    shardraft("import", file, "--ttl", "1h", code=2)
    error = shardraft("import", file, code=2).err
    assert (stored(router), "--ttl-field none" in error) == ({}, True)
    shardraft("import", file, *advised("--ttl-field", error))
    assert stored(router) == {"a": 2}
    shardraft("import", file, "--ttl-field", "none")
    assert stored(router) == {"a": None}


@any_kind
@pytest.mark.parametrize(
    "fields",
    [
        {"settled": 3, "bottles": 12, "throttling": 1},
        {"starttls": 1, "ttl": "never"},
        {"ttl": "", "pttl": -1, "expiration": 0},
        {"expires": "2031-05-01", "expiry_year": 2031, "expired": 1},
        {"ttl": 300, "ttl_seconds": -1},
    ],
)
def test_fields_that_only_resemble_a_ttl_are_skipped(router, shardraft, kind, fields):
    shardraft("import", as_file(kind, [{"key": "a", "value": "v", **fields}]))
    assert stored(router) == {"a": None}


@any_kind
def test_a_ttl_beside_an_empty_ttl_seconds_needs_an_option_that_keeps_the_other_ttls(router, shardraft, kind):
    rows = [{"key": "a", "value": "v", "ttl": 300, "ttl_seconds": ""}]
    file = as_file(kind, [*rows, {"key": "b", "value": "v", "ttl": "", "ttl_seconds": 7200}])
    error = shardraft("import", file, code=2).err
    assert stored(router) == {"b": 2}
    shardraft("import", file, *advised("--ttl-field", error))
    assert stored(router) == {"a": None, "b": 2}


def test_a_ttl_in_milliseconds_must_be_converted(router, shardraft):
    error = shardraft("import", as_file("a.csv", [{"key": "a", "value": "v", "ttl_ms": 7_200_000}]), code=2).err
    assert ("convert it to a field ttl_seconds" in error, "--ttl-field ttl_ms" in error) == (True, False)
    shardraft("import", as_file("a.csv", [{"key": "a", "value": "v", "ttl_ms": 7_200_000, "ttl_seconds": 7200}]))
    assert stored(router) == {"a": 2}


@any_kind
@pytest.mark.parametrize("name", ["lifetme", "lifetmie", "life_time", "ttl_seconds"])
def test_a_misspelled_ttl_field_is_refused(router, shardraft, kind, name):
    file = as_file(kind, [{"key": "a", "value": "v", name: 3600}])
    error = shardraft("import", file, "--ttl-field", "lifetime", code=2).err
    assert stored(router) == {}
    shardraft("import", file, *advised("--ttl-field", error))
    assert stored(router) == {"a": 1}


def test_only_a_table_shows_that_no_record_has_the_ttl_field(router, shardraft):
    records = [{"key": "a", "value": "v", "seconds": 3600}]
    file = as_file("a.csv", records)
    error = shardraft("import", file, "--ttl-field", "secs", code=2).err
    assert stored(router) == {}
    shardraft("import", file, *advised("--ttl-field", error))
    assert stored(router) == {"a": 1}
    shardraft("import", as_file("a.jsonl", [{"key": "b", "value": "v", "id": 7}]), "--ttl-field", "secs")
    assert stored(router) == {"a": 1, "b": None}


@any_kind
@pytest.mark.parametrize("fields", [{}, {"comment": "new", "lifetimes": "many"}])
def test_a_script_may_pass_ttl_field_for_a_file_without_ttls(router, shardraft, kind, fields):
    shardraft("import", as_file(kind, [{"key": "a", "value": "v", **fields}]), "--ttl-field", "lifetime")
    assert stored(router) == {"a": None}


@pytest.mark.parametrize(("ttls", "code"), [(["", 60], 2), ([60, ""], 0)])
def test_the_last_record_of_a_key_decides_whether_it_has_failed(router, shardraft, ttls, code):
    shardraft("import", as_file("a.csv", [{"key": "a", "value": "v", "ttl": ttl} for ttl in ttls]), code=code)
    assert stored(router) == {"a": None}


def test_a_lease_of_etcd_in_a_table_needs_a_ttl(router, shardraft):
    file = as_file("a.csv", [{"key": "a", "value": "v", "create_revision": 2, "mod_revision": 2, "lease": 7}])
    assert "--lease-ttl" in shardraft("import", file, code=2).err
    shardraft("import", file, "--lease-ttl", "1h")
    assert stored(router) == {"a": 1}


def test_a_key_of_etcd_v2_that_is_about_to_expire_keeps_a_ttl(shardraft):
    node = {"key": "/a", "value": "v", "expiration": "2020-01-01T00:00:00Z"}
    Path("dump").write_text(json.dumps({"action": "get", "node": node}))
    assert shardraft("import", "dump", "--dry-run").out.startswith("/a\tv\tfor 0.001 s\n")


@pytest.fixture(params=[[], ["--stale"], ["--from", "backup"]], ids=["whole", "stale", "backup"])
def export(request, shardraft):
    """Exports the present keys from each kind of source."""

    def run(*arguments, code=0):
        if "--from" in request.param and not Path("backup").exists():
            shardraft("backup", "backup")
        return shardraft("export", *arguments, *request.param, code=code)

    return run


def files():
    return {str(path) for path in Path().rglob("*")} - {"backup"}


def test_a_directory_drops_ttls_only_on_request(router, export):
    router.put("site/page", b"v")
    router.put("login", b"v", ttl_seconds=3600)
    Path("empty").mkdir()
    for target in ("new/", "empty"):
        error = export(target, code=1).err
        assert ("TTL (1): login\n" in error, "--drop-ttls" in error, files()) == (True, True, {"empty"})
    export("all/", "--drop-ttls")
    export("site/", "--prefix", "site/")
    export("rest/", "--exclude", "login")
    assert {name for name in files() if Path(name).is_file()} == {
        *("all/login", "all/site/page", "site/page", "rest/site/page")
    }
    assert "ttl_seconds" in export().out
    assert "ttl_seconds" not in export("--drop-ttls").out


@pytest.mark.parametrize("name", ["stock", "shop/stock"])
def test_an_export_leaves_a_machine_out_only_on_request(router, export, name):
    router.put("a/vending.machine{7}", b"v")
    with router.machine(name, Stock) as stock:
        stock.do(Stock.add, 1)
    Path("old").write_text("earlier")
    for target in ("old", "new.gz", "new/", "-"):
        error = export(target, code=1).err
        assert f": {name}\n" in error
        assert (files(), Path("old").read_text()) == ({"old"}, "earlier")
    line = '{"key": "a/vending.machine{7}", "value": "v"}\n'
    assert export(*advised("--exclude", error)).out == export("--prefix", "a/").out == line


@pytest.mark.parametrize("prefix", ["", "copy/"])
def test_an_import_leaves_a_machine_out_only_on_request(router, shardraft, prefix):
    file = as_file("a.jsonl", [{"key": "stock/.machine{stock}/head", "value": ""}, {"key": "a", "value": ""}])
    error = shardraft("import", file, "--prefix", prefix, code=2).err
    shardraft("import", file, "--prefix", prefix, *advised("--exclude", error))
    assert stored(router) == {f"{prefix}a": None}


def test_a_directory_of_locks_needs_no_option(router, shardraft):
    with router.lock("job", ttl_seconds=600):
        assert "left out: the keys of locks" in shardraft("export", "out/").err


@pytest.mark.parametrize(
    ("target", "prefix", "right_prefix"),
    [
        ("saved.gz", "apps/shop/", ""),
        ("saved", "apps/shop", ""),
        ("saved/", "apps", ""),
        ("saved/", "apps/shop", "apps/"),
    ],
)
def test_the_prefix_of_an_export_is_not_doubled(router, shardraft, target, prefix, right_prefix):
    keys = {"apps/shop/name": None, "apps/shop/pool": None}
    router.put_many(dict.fromkeys(keys, b"v"))
    shardraft("export", target, "--prefix", prefix)
    router.delete_many(keys)
    error = shardraft("import", target, "--prefix", prefix, code=2).err
    assert stored(router) == {}
    assert (f"pass --prefix {right_prefix}," if right_prefix else "leave out --prefix") in error
    shardraft("import", target, "--prefix", right_prefix)
    assert stored(router) == keys
    shardraft("import", target, "--prefix", prefix, *advised("--confirm-prefix", error))
    assert len(stored(router)) == 2 * len(keys)


def test_a_prefix_that_only_some_keys_have_is_prepended(router, shardraft):
    Path("project/app").mkdir(parents=True)
    for name in ("app/main.py", "setup.py"):
        Path("project", name).write_text("")
    shardraft("import", "project", "--prefix", "app/")
    assert stored(router).keys() == {"app/app/main.py", "app/setup.py"}
    shardraft("export", "saved/", "--prefix", "app/")
    shardraft("import", "saved", "--prefix", "app/")
    assert len(stored(router)) == 2
    shardraft("import", "project", "--prefix", "app/", "--exclude", "setup.py", code=2)


@pytest.mark.parametrize(
    ("count", "value"),
    [(prefixes.CHECKED_RECORDS_MAX, b""), (2, bytes(prefixes.CHECKED_BYTES_MAX // 2))],
    ids=["n", "b"],
)
def test_the_records_that_are_held_back_are_limited(count, value):
    records = [*[Record(b"app/a", value)] * count, Record(b"other", b"")]
    assert list(prefixes.refusing_doubled_prefix(records[1:], b"app/")) == records[1:]
    with pytest.raises(UnreadableSource, match="app/a would be stored as app/app/a"):
        next(prefixes.refusing_doubled_prefix(records, b"app/"))


@pytest.mark.parametrize("keys", [["a"], ["a", "b"]])
@pytest.mark.parametrize("name", ["app.properties", "app.properties.gz"])
def test_a_redirected_export_is_not_read_as_properties(router, shardraft, keys, name):
    router.put_many(dict.fromkeys(keys, b"v"), ttl_seconds=3600)
    lines = shardraft("export").out.encode()
    Path(name).write_bytes(gzip.compress(lines) if name.endswith(".gz") else lines)
    router.delete_many(keys)
    error = shardraft("import", name, code=2).err
    assert stored(router) == {}
    shardraft("import", name, *advised("--format", error))
    assert stored(router) == dict.fromkeys(keys, 1)


@pytest.mark.parametrize(("name", "text"), [("a.properties", "a=1"), ("a.csv", "key,value\na,1"), (".env", "a=1")])
def test_an_export_that_was_appended_to_another_format_is_not_stored(name, text):
    pairs, errors = load(f'{text}\n{{"key": "b", "value": "2"}}\n', name)
    assert (pairs, bool(errors)) == ({"a": "1"}, True)


def test_json_in_the_values_of_properties_and_tables_is_data():
    record = '{"key": "b", "value": "2"}'
    assert load(f"{{0}}=x\na={record}\nb=\\\n  {record}", "a.properties") == (
        {"{0}": "x", "a": record, "b": record},
        "",
    )
    quoted = record.replace('"', '""')
    assert load(f'key,value\na,"\n{quoted}"\n"{quoted}",b') == ({"a": f"\n{record}", record: "b"}, "")
    assert load(record, "a.properties", format="properties")[0].keys() == {'{"key"'}


def page(*keys, cursor=None, **layout):
    return json.dumps(
        {"items": [{"key": key, "value": "v", "revision": 7} for key in keys], "cursor": cursor}, **layout
    )


@pytest.mark.parametrize("name", ["-", "a.json"])
@pytest.mark.parametrize("indent", [None, 1])
@pytest.mark.parametrize("pages", [[""], ["a"], ["ab", "c", ""]])
def test_the_pages_of_an_http_list_are_imported(name, indent, pages):
    pairs, said = load("".join(page(*keys, indent=indent) + "\n" for keys in pages), name)
    assert pairs == dict.fromkeys("".join(pages), "v")
    assert all(line.startswith("left out: unknown fields") for line in said.splitlines())


@pytest.mark.parametrize("name", ["-", "a.json"])
def test_an_http_list_without_values_stores_nothing(name):
    pairs, said = load('{"items": [{"key": "a"}], "cursor": "b"}\n', name)
    assert (pairs, "needs either value" in said) == ({}, True)


def test_a_line_with_a_list_and_other_members_is_given_advice_that_works():
    line = '{"shop": "north", "rows": [{"key": "a", "value": "1"}]}\n'
    pairs, said = load(2 * line)
    assert (pairs, said.endswith("pass --format records")) == ({}, True)
    assert load(2 * line, format="records")[0] == {"a": "1"}


@pytest.mark.parametrize("template", ['{"key": "a", "value": "%s"}', '[{"key": "a", "value": "%s"}]', "a=%s"])
def test_only_the_first_character_of_a_file_is_a_byte_order_mark(template):
    value = "\ufeff" * 2 * PIECE_CHARACTERS
    for encoding, option in [("utf-8", None), ("utf-8-sig", None), ("utf-16", "utf-16"), ("utf-16", "utf-16-le")]:
        assert load((template % value).encode(encoding), encoding=option) == ({"a": value}, "")


def test_a_continued_line_of_properties_keeps_the_character_of_the_mark():
    assert load("a=x\\\n\ufeffy\n\ufeffb=z", "a.properties")[0] == {"a": "x\ufeffy", "b": "z"}
