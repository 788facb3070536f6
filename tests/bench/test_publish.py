"""The tables of docs/reference/performance.md come from saved results."""

import re

import attrs
import pytest

import shardraft
from bench import publish
from bench.harness import published, saved
from bench.harness.plan import FULL, make_plan
from bench.harness.results import Results
from bench.harness.rows import Measurement, Outcome
from bench.harness.saved import Figure, Table, save_table, saved_path
from bench.systems import all_systems

PAGE = "Before.\n<!-- table: puts -->\nstale\n<!-- end of table -->\nAfter.\n"


@pytest.fixture(autouse=True)
def _skip_the_disk_probe(monkeypatch):
    monkeypatch.setattr(saved, "describe_machine", lambda _: "Two cores.")


@pytest.fixture
def page(tmp_path, monkeypatch):
    monkeypatch.setattr(publish, "RESULTS", tmp_path / "results")
    monkeypatch.setattr(publish, "PAGE", tmp_path / "performance.md")
    publish.PAGE.write_text(PAGE)
    return publish.PAGE


def measure_and_publish(out, rows, *options):
    save_table("puts", ["workload", "per second"], rows, out)
    publish.main(["puts", "--out", str(out), *options])


def test_a_table_says_if_the_hosts_ran_another_build_than_the_benchmark(tmp_path, monkeypatch):
    (tmp_path / "shardraft.py").write_text("def build(): return 'another build'")
    monkeypatch.setattr(saved, "_measured_build", saved._measured_build.__wrapped__)
    save_table("same", ["workload"], [["puts"]], tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    save_table("mixed", ["workload"], [["puts"]], tmp_path)
    builds = [Table.read(saved_path(name, tmp_path)).build for name in ("same", "mixed")]
    assert builds == [shardraft.build(), "only partly compiled"]


def test_the_committed_page_shows_exactly_the_saved_results():
    text = publish.PAGE.read_text(encoding="utf-8")
    assert publish.with_tables(text, publish.RESULTS) == text, "run `python -m bench.publish`"
    assert sorted(publish.GENERATED.findall(text)) == sorted(path.stem for path in publish.RESULTS.iterdir())
    summary, _, details = publish.GENERATED.sub("", text).partition("## Method")
    assert not re.search(r"\d", summary.replace("sqlite3", "")), "each figure appears once, in its own table"
    assert "\n|" not in details, "a benchmark must save this table"


@pytest.mark.parametrize(
    ("ours", "text"),
    [
        ([80, 85, 91], "0.85 (0.80 to 0.91)"),
        ([101, 102, 103], "1.02 (1.01 to 1.03)"),
        ([86, 86, 100], "0.86 (0.86 to 1.00)"),
        ([90, 200, 300], "2.00 (0.90 to 3.00), inconclusive"),
        ([55, 70, 78, 85, 212], "0.78 (0.55 to 2.12)"),
        ([55, 90, 98, 110, 212], "0.98 (0.55 to 2.12), inconclusive"),
        ([99], "0.99"),
    ],
)
def test_a_ratio_is_inconclusive_only_if_its_rounds_or_quartiles_lie_on_both_sides_of_1(ours, text):
    assert str(Figure.ratio(ours, [100] * len(ours))) == text


def test_a_figure_that_is_no_ratio_is_never_inconclusive():
    assert str(Figure.of([0.5, 2, 3], ".1f", "s")) == "2.0 (0.5 to 3.0) s"


def test_a_published_table_keeps_its_rounds_and_names_its_version_and_command(tmp_path, page, monkeypatch):
    monkeypatch.setattr("sys.argv", ["program", "--only", "two words"])
    measure_and_publish(tmp_path, [["small", Figure.of([3_000, 1_000, 0], ",.0f")]])
    text = page.read_text()
    assert text.startswith("Before.\n<!-- table: puts -->\n\n| workload | per second |\n|---|---|\n")
    assert f"| small | 1,000 (0 to 3,000) |\n\nVersion {shardraft.RELEASE}, {shardraft.build()}: `python " in text
    assert text.endswith(" --only 'two words'`\n\n<!-- end of table -->\nAfter.\n")
    assert Table.read(publish.RESULTS / "puts.json").rows[0][1].rounds == [3_000, 1_000, 0]


@pytest.mark.parametrize("rest", [[], [["large", "not measured"]]])
def test_a_partial_run_replaces_a_table_only_on_request(tmp_path, page, rest):
    one = Figure.of([1], "d")
    measure_and_publish(tmp_path, [["small", one], ["large", one]])
    with pytest.raises(SystemExit, match=r"lacks figures in the rows \['large'\]"):
        measure_and_publish(tmp_path, [["small", one], *rest])
    assert "| large | 1 |" in page.read_text()
    measure_and_publish(tmp_path, [["small", one], *rest], "--allow-fewer")
    assert "| large | 1 |" not in page.read_text()


@pytest.mark.parametrize(
    ("names", "message"), [(["gets"], "its tables are: puts"), (["puts"], "benchmark first"), ([], "by name")]
)
def test_a_missing_table_is_named_and_leaves_the_page_unchanged(tmp_path, page, names, message):
    with pytest.raises(SystemExit, match=message):
        publish.main([*names, "--out", str(tmp_path)])
    assert page.read_text() == PAGE


@pytest.mark.parametrize("name", ["blocking", "asynchronous", "failover-and-memory", "contention"])
def test_the_full_comparison_measures_every_published_figure(tmp_path, name):
    measurement = Measurement(operations=100, seconds=1, samples=(0.1, 0.2), rss_bytes_largest=1 << 20)
    one = Outcome(key="", system="", workload="w", unit="", version="v", promise="p", measurement=measurement)
    outcomes = [
        attrs.evolve(one, key=row.key, system=block.system, workload=f"{row.workload}; 3 hosts")
        for block in make_plan(FULL, all_systems())
        for row in block.rows
    ]
    published.save_tables(Results(outcomes), tmp_path)
    before, after = Table.read(publish.RESULTS / f"{name}.json"), Table.read(saved_path(name, tmp_path))
    assert publish.incomplete_rows(before, after) == []
    assert len(before.rows) == len(after.rows)


@pytest.mark.parametrize(("name", "columns"), [("asynchronous", 1), ("blocking", 1), ("contention", 4)])
def test_a_table_can_be_measured_without_other_rows(name, columns):
    keys = {row.key for block in make_plan(FULL, all_systems(), kinds=[name]) for row in block.rows}
    assert len(keys) == columns * len(Table.read(publish.RESULTS / f"{name}.json").rows)
