"""Importing and exporting real-world files: none is silently misread, and no ordinary file is rejected."""

from __future__ import annotations

import csv
import gzip
import io
import json
import os
from pathlib import Path
from typing import Any

import pytest

from shardraft.bulk import records
from shardraft.bulk.formats import TITLE_LINES_MAX, records_of_file
from shardraft.bulk.records import BadRecord, FileReading, Record, UnreadableSource, field_roles
from shardraft.cli.main import run
from tests.dev_cluster import DevCluster
from tests.gateway.calling import Caller

PAIRS = {"007": "1.10", "größe": 'a "b", c; d\te', "café": "5 €", "empty": "", "path": "C:\\new\\", "it's": "[{"}
OBJECTS = [{"key": key, "value": value} for key, value in PAIRS.items()]


def table(**dialect: Any) -> str:
    text = io.StringIO()
    csv.writer(text, lineterminator="\n", **dialect).writerows([("Key", "Value"), *PAIRS.items()])
    return text.getvalue()


def dumped(value: object, indent: int | None = None) -> str:
    return json.dumps(value, ensure_ascii=False, indent=indent) + "\n"


SAMPLES = [
    ("JSON lines", "".join(map(dumped, OBJECTS))),
    ("a JSON array", dumped(OBJECTS)),
    ("a JSON array", dumped(OBJECTS, 2)),
    ("JSON", "".join(dumped(each, 2) for each in OBJECTS)),
    ("a JSON object of keys and values", dumped(PAIRS, 2)),
    ("JSON with records in rows", dumped({"count": 6, "rows": OBJECTS}, 2)),
    ("CSV", table()),
    ("CSV", "Settings, as of May\n,\n\n" + table(quoting=csv.QUOTE_ALL) + ",\n"),
    ("CSV", table(quoting=csv.QUOTE_ALL, quotechar="'")),
    ("CSV with semicolons", "sep=;\n" + table(delimiter=";")),
    ("TSV", table(delimiter="\t")),
]


def read(data: bytes, reading: FileReading | None = None) -> list[Any]:
    return list(records_of_file(io.BytesIO(data), reading or FileReading()))


@pytest.mark.parametrize(("kind", "text"), SAMPLES, ids=[kind for kind, _ in SAMPLES])
def test_each_format_is_read_in_any_encoding_line_ending_and_compression(kind: str, text: str) -> None:
    options = {"utf-8": None, "utf-8-sig": None, "utf-16": "utf-16", "utf-16-be": "utf-16-be", "cp1252": "cp1252"}
    for encoding, option in [*options.items(), ("utf-8-sig", "utf-8"), ("utf-16", "utf-16-le")]:
        for saved in (text, text.replace("\n", "\r\n"), text.replace("\n", "\r"), f"\n{text}"[:-1]):
            for data in (saved.encode(encoding), gzip.compress(saved.encode(encoding))):
                reading = FileReading(encoding=option)
                assert {key.decode(): value.decode() for key, value, _ in read(data, reading)} == PAIRS
                assert reading.detected_format == kind


@pytest.mark.parametrize("text", [text for _, text in SAMPLES] + ["A=1\n"], ids=len)
@pytest.mark.parametrize("name", ["", "a.properties"])
def test_utf_16_is_refused_until_the_encoding_is_given(text: str, name: str) -> None:
    for encoding in ("utf-16", "utf-16-le", "utf-16-be", "utf-32"):
        with pytest.raises(UnreadableSource, match=r"line 1: .*--encoding.*Excel.*utf-16 for .*PowerShell"):
            next(records_of_file(io.BytesIO(text.encode(encoding)), FileReading(), name))
    with pytest.raises(UnreadableSource, match="pass --encoding utf-16-le"):
        read(text.encode("utf-16-le"), FileReading(encoding="utf-16"))


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("crème brûlée", "cp1252"),
        ("Rīga", "cp1257"),
        ("Москва", "cp1251"),
        ("он", "cp1251"),
        ("Łódź", "cp1250"),
        ("čaj", "cp1250"),
        ("dağ", "cp1254"),
        ("東京", "cp932"),
        ("Köln", "cp850"),
        ("Köln", "mac_roman"),
    ],
)
def test_every_other_encoding_requires_the_encoding_option(text: str, encoding: str) -> None:
    data = f"key,value\nk,{text}".encode(encoding)
    (bad,) = read(data)
    assert (bad.line, "--encoding" in bad.reason) == (2, True)
    assert read(data, FileReading(encoding=encoding)) == [Record(b"k", text.encode())]


@pytest.mark.parametrize(
    ("data", "line", "said"),
    [
        (b"key,value\na,1,5\nk,v", 2, "3 cells under 2 columns"),
        (b"key,value,\na,1,5\nk,v", 2, "3 cells under 2 columns"),
        (b'key,value\na,"two\nlines"\nb\nk,v', 4, "only 1 of"),
        (b'key,value\na,"b \\"c\\""\nk,v', 2, "--quoting"),
        (b"key,value\n'a','b'\nk,v", 2, "--quoting"),
        (b'key\tvalue\na\t"b"\nk\tv', 2, "--quoting"),
        (b"key;value;ttl_seconds\na;b;1,500\nk;v;", 2, "without separators"),
        (b"key;value;ttl_seconds\na;b;3.600\nk;v;", 2, "thousands"),
        (b'{"key": "a", "val\n{"key": "k", "value": "v"}', 1, "not JSON"),
        (b'[\n{"key": "a",\n"value": b},\n{"key": "k", "value": "v"}]', 3, "not JSON"),
    ],
)
def test_a_bad_record_is_reported_by_line_and_reading_continues(data: bytes, line: int, said: str) -> None:
    *_, bad, good = read(data)
    assert (bad.line, said in bad.reason, good) == (line, True, Record(b"k", b"v"))


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (b"a,1\nb,2\n", "line 1: .*--key-field"),
        (b"x\n" * TITLE_LINES_MAX + b"key,value\n", "line 1: .*no header"),
        (b"key,value,Value\n", "line 1: .*two columns"),
        (b'key,value\na,"b\nc,d\n', "line 2: a quote is not closed"),
        (b'[{"key": "a", "value": "b"},\n', "line 1: the file ends inside its array"),
        (b"key,value\na,b\nc,\0\n", "line 3: .*NUL"),
        (b'[\n{"key": "a",\n"value": "\0"}]', "line 3: .*NUL"),
        (b"Schl\xfcssel,Wert\n", "line 1: .*--encoding"),
        (b"SQLite format 3\0", "SQLite"),
        (b"PK\x03\x04", "save the sheet as CSV"),
        (gzip.compress(b"key,value\na,b\n", mtime=0)[:-9], "cut short"),
    ],
)
def test_a_file_that_cannot_be_read_is_refused_with_the_cause(data: bytes, said: str) -> None:
    with pytest.raises(UnreadableSource, match=said):
        read(data)


def test_the_size_limit_applies_to_each_record_and_not_to_an_array(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "RECORD_CHARACTERS_MAX", 100)
    long = {"key": "k", "value": "x" * 200_000}
    assert read((dumped(long) + dumped(OBJECTS[0])).encode()) == [
        BadRecord(1, "longer than the limit of 100 characters"),
        Record(b"007", b"1.10"),
    ]
    with pytest.raises(UnreadableSource, match="longer than"):
        read(dumped([long]).encode())
    assert read(dumped(OBJECTS * 1000).encode()) == read(dumped(OBJECTS).encode()) * 1000


def test_numbers_keep_their_digits_and_unknown_fields_are_named() -> None:
    reading = FileReading(field_roles("ID", "data"))
    assert read(b'{"id": 7, "data": {"a": [1.10, true]}, "note": 1}', reading) == [Record(b"7", b'{"a":[1.10,true]}')]
    assert "left out: unknown fields (1): note" in reading.warnings.lines()


def test_a_dry_run_lists_everything_that_is_skipped(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in (".git", "empty", "src"):
        (tmp_path / name).mkdir()
    for name in (".git/HEAD", "src/a.py", "src/a.pyc"):
        (tmp_path / name).write_text("text")
    (tmp_path / "link").symlink_to("src")
    os.mkfifo(tmp_path / "pipe")
    assert run(["import", str(tmp_path), "--dry-run", "--exclude", ".git/", "--exclude", "*.pyc"]) == 0
    said = capsys.readouterr()
    assert said.out == f"src/a.py\ttext\nwould write 1 key, 12 B\nread {tmp_path} as a directory\n"
    assert said.err.splitlines() == [
        "left out: by --exclude (2): .git, src/a.pyc",
        "left out: symlinks (1): link",
        "left out: pipes, sockets and devices (1): pipe",
        "left out: empty directories (1): empty/",
    ]


def test_ttls_are_imported_and_exported(cluster: DevCluster, tmp_path: Path) -> None:
    source, exported, target = tmp_path / "in.csv", tmp_path / "out.gz", ["--endpoint", cluster.endpoints[0]]
    source.write_text("key,value,ttl_seconds\nshort,1,1000\nplain,2,\n")
    assert run(["import", str(source), "--prefix", "ttl-file/", *target]) == 0
    assert run(["import", str(source), "--prefix", "ttl-file/all/", "--ttl", "9000", *target]) == 0
    assert run(["export", str(exported), "--prefix", "ttl-file/", *target]) == 0
    left = {key[9:]: ttl and round(ttl, -3) for key, _, ttl in read(exported.read_bytes())}
    assert left == {b"short": 1000, b"plain": None, b"all/short": 1000, b"all/plain": 9000}


def test_an_export_refuses_a_name_that_would_not_come_back(cluster: DevCluster, tmp_path: Path, capsys) -> None:
    target = ["--endpoint", cluster.endpoints[0]]
    assert run(["put", "named/a", "b=c", *target]) == 0
    for name in ("app.properties", "APP.Properties.gz"):
        assert run(["export", str(tmp_path / name), *target]) == 2
        assert "end the name in .jsonl" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []
    for name in ("app.jsonl", "app.json", "app.csv", "app.tsv", ".env", "app.yaml", "app.ini", "app.xml"):
        assert run(["export", str(tmp_path / name), "--prefix", "named/", *target]) == 0
        with (tmp_path / name).open("rb") as file:
            assert list(records_of_file(file, FileReading(), name)) == [Record(b"named/a", b"b=c")]


def test_only_the_owner_can_read_a_new_file_or_directory(cluster: DevCluster, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHARDRAFT_ENDPOINT", cluster.endpoints[0])
    former = os.umask(0o022)
    try:
        Path("existing").mkdir()
        assert run(["put", "private/a/b", "secret"]) == 0
        for name in ("all.jsonl", "new/", "existing"):
            assert run(["export", name, "--prefix", "private/"]) == 0
        assert run(["get", "private/a/b", "--file", "value"]) == 0
        assert run(["import", "all.jsonl", "--failed", "failed"]) == 0
    finally:
        os.umask(former)
    expected = dict.fromkeys(["all.jsonl", "value", "failed"], 0o600) | {"new": 0o700, "existing": 0o755}
    expected |= {"new/a": 0o755, "new/a/b": 0o644, "existing/a": 0o755, "existing/a/b": 0o644}
    assert {str(path): path.stat().st_mode & 0o777 for path in Path().rglob("*")} == expected


def test_an_export_leaves_locks_out(cluster: DevCluster, capsys: pytest.CaptureFixture[str]) -> None:
    call = Caller(int(cluster.ready_info["http"].rpartition(":")[2]))
    fencing = call("POST", "/v1/locks/exported?ttl=600").json["fencing"]
    assert run(["export", "--prefix", ".locks/", "--endpoint", cluster.endpoints[0]]) == 0
    call("DELETE", f"/v1/locks/exported?fencing={fencing}")
    said = capsys.readouterr()
    assert (said.out, said.err.startswith("left out: the keys of locks")) == ("", True)


def test_an_export_to_a_directory_stays_inside_it(
    cluster: DevCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source, target = tmp_path / "in.json", ["--prefix", "as-files/", "--endpoint", cluster.endpoints[0]]
    source.write_text(dumped({"deep/ä": "1", "../outside": "2", f"{tmp_path}/absolute": "3", "x" * 300: "4"}))
    assert run(["import", str(source), *target]) == 0
    assert run(["export", f"{tmp_path}/out/", *target]) == 1
    assert "as-files/../outside" in capsys.readouterr().err
    assert {path for path in tmp_path.rglob("*") if path.is_file()} == {source, tmp_path / "out/deep/ä"}
    assert (tmp_path / "out/deep/ä").read_text() == "1"
    assert run(["export", f"{tmp_path}/out", *target]) == 2


@pytest.mark.parametrize(
    "comment",
    [
        "# columns: name, key, value\n",
        "#ORDER=id,key,value\n",
        "# more\n" * 150,
        "# | key | value |\n# |---|---|\n",
        "#\tkey\tvalue\n",
    ],
    ids=len,
)
@pytest.mark.parametrize("text", ["k=a,b,c\n", '{"key": "k", "value": "a,b,c"}\n', 'key,value\nk,"a,b,c"\n'])
def test_a_comment_does_not_decide_the_format(comment: str, text: str) -> None:
    assert read((comment + text).encode()) == [Record(b"k", b"a,b,c")]


def test_comments_around_a_json_object_do_not_change_its_format() -> None:
    file = io.BytesIO(b'//mode=json\n{"k": "v"}\n// the end\n')
    assert list(records_of_file(file, FileReading(), "a.json")) == [Record(b"k", b"v")]


@pytest.mark.parametrize(
    "text",
    [
        '{\n  // the pool\n  "a": 1\n}',
        '{ // the pool\n  "a": 1\n}',
        '{\n  "a": 1, // a 19" rack [\n  "b": 2\n}',
        '{\n  /* "a": {\n */ "b": 2\n}',
        '{\n  "a": 1  # the pool\n}',
        '[\n  /* the pool */\n  {"key": "a", "value": "1"}\n]',
    ],
)
def test_the_error_for_a_comment_inside_json_names_comments(text: str) -> None:
    (bad,) = records_of_file(io.BytesIO(text.encode()), FileReading(), "a.json")
    assert "allows no comments" in bad.reason


def test_a_long_comment_in_a_json_array_is_left_out_entirely() -> None:
    comment = b"//" + b" " * 2000 + b'{"key": "old", "value": "v"},'
    assert read(b"[\n" + comment + b'\n{"key": "k", "value": "v"}]') == [Record(b"k", b"v")]


@pytest.mark.parametrize("row", ["YQ==,k,v", "note: old,k,v", ""])
def test_a_file_named_csv_needs_no_typical_row_below_a_header_that_looks_like_a_comment(row: str) -> None:
    file = io.BytesIO(f"#id,key,value\n{row}".encode())
    assert list(records_of_file(file, FileReading(), "a.csv")) == ([Record(b"k", b"v")] if row else [])


@pytest.mark.parametrize("delimiter", ",\t|")
@pytest.mark.parametrize("header", ["#,key,value", "#id,key,value,note", "# id,key,value", "#id,key,value\n"])
def test_a_header_may_look_like_a_comment_if_its_rows_follow(header: str, delimiter: str) -> None:
    text = f"{header}\n1,k,v\n2,l,w".replace(",", delimiter)
    assert read(text.encode()) == [Record(b"k", b"v"), Record(b"l", b"w")]


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("# name, key, value\nsizes: [1, 2, 3]\n", "YAML"),
        ("size: 1  # name, key, value\n", "YAML"),
        ("| key | value |\n|---|:-:|\n| a | b |\n", "Markdown"),
        pytest.param("[" * 100_000, "limit of 256 nesting levels", id="deep"),
    ],
)
def test_the_reason_why_a_file_is_not_read_is_named(text: str, named: str) -> None:
    with pytest.raises(UnreadableSource, match=named):
        read(text.encode())


def test_an_invalid_character_in_the_name_of_a_variable_is_named() -> None:
    assert "the name contains ':'" in read(b"A=1\nexport Logging:Level=Debug\n")[1].reason


@pytest.mark.parametrize(
    ("name", "text"), [("a.properties", "a=.\\temp\nb=.\\\\temp"), ("a.env", "a=\".\\temp\"\nb='.\\temp'")]
)
def test_the_preview_shows_where_escapes_changed_a_value(tmp_path, capsys, name, text) -> None:
    (tmp_path / name).write_text(text)
    assert run(["import", str(tmp_path / name), "--dry-run"]) == 0
    output = capsys.readouterr()
    assert output.out.split()[:4] == ["a", r".\temp", "b", r".\\temp"]
    assert "escapes changed these values" in output.err
    assert "): a" in output.err


def test_an_empty_folder_key_is_exported_as_a_directory(cluster: DevCluster, tmp_path: Path) -> None:
    target = ["--endpoint", cluster.endpoints[0]]
    for key in ("", "empty/", "full/", "full/file"):
        assert run(["put", f"folders/{key}", "", *target]) == 0
    assert run(["export", f"{tmp_path}/a/", "--prefix", "folders/", *target]) == 0
    assert ((tmp_path / "a/empty").is_dir(), (tmp_path / "a/full/file").is_file()) == (True, True)
    assert run(["put", "folders/../outside/", "", *target]) == 0
    assert run(["export", f"{tmp_path}/b/", "--prefix", "folders/", *target]) == 1
    assert not (tmp_path / "outside").exists()
