"""Writes the tables of docs/reference/performance.md from the results in bench/results.

    python -m bench.publish              # rewrite the page
    python -m bench.publish tls shards   # first replace these results with the latest ones in bench/out/tables

The page names each table in a comment, and this program replaces the text from there to the comment that ends it.

For a new table, call ``save_table`` in the benchmark, and mark the table's place in the page with the lines ``<!--
table: NAME -->`` and ``<!-- end of table -->``. To record or change a table's command, run the benchmark by hand, and
then ``python -m bench.publish NAME``. Set ``PYTHONSAFEPATH=1 PYTHONPATH=$PWD/build/compiled:$PWD`` for the benchmark,
so that the hosts run the compiled build too.

``make tables`` repeats the recorded commands. It skips a command whose other systems are not installed, and lists all
failures at the end. ``ETCD_BIN`` chooses the etcd. After the two capacity benchmarks, copy their picture from bench/out
to docs/capacity.png.
"""

from __future__ import annotations

import argparse
import re
import sys
from pathlib import Path
from typing import Final

from bench.harness.saved import DEFAULT_OUT, Figure, Table, saved_path

RESULTS: Final = Path(__file__).resolve().with_name("results")
PAGE: Final = RESULTS.parents[1] / "docs/reference/performance.md"
GENERATED: Final = re.compile(r"<!-- table: ([\w-]+) -->\n.*?<!-- end of table -->\n", re.DOTALL)


class Unpublishable(Exception):
    """A result is missing, or must not replace the published table."""


def with_tables(page: str, results: Path) -> str:
    """Return ``page`` with each of its tables written from the directory ``results``."""

    def generate(found: re.Match[str]) -> str:
        table = Table.read(results / f"{found[1]}.json")
        return f"<!-- table: {found[1]} -->\n\n{table.as_markdown()}\n<!-- end of table -->\n"

    return GENERATED.sub(generate, page)


def incomplete_rows(published: Table, measured: Table) -> list[str]:
    """Return the labels of the published rows that would lose a figure."""

    def counts(table: Table) -> dict[str, int]:
        return {str(row[0]): sum(isinstance(cell, Figure) for cell in row) for row in table.rows}

    new = counts(measured)
    return [label for label, count in counts(published).items() if new.get(label, 0) < count]


def checked_result(name: str, out: Path, page: str, *, allows_fewer: bool) -> Table:
    """Return the latest result of the table ``name``. Raises ``Unpublishable``."""
    if name not in GENERATED.findall(page):
        raise Unpublishable(f"{PAGE.name} has no table {name!r}; its tables are: {', '.join(GENERATED.findall(page))}")
    if not saved_path(name, out).exists():
        raise Unpublishable(f"{saved_path(name, out)} does not exist: run the table's benchmark first")
    measured, published = Table.read(saved_path(name, out)), RESULTS / f"{name}.json"
    if published.exists() and not allows_fewer and (labels := incomplete_rows(Table.read(published), measured)):
        raise Unpublishable(
            f"the new table {name!r} lacks figures in the rows {labels}: "
            f"run the whole benchmark, or accept that with `python -m bench.publish --allow-fewer {name}`"
        )
    return measured


def publish_tables(names: list[str], out: Path, *, allows_fewer: bool = False) -> None:
    """Publish the latest results of all these tables or of none, and rewrite the page. Raises ``Unpublishable``."""
    page = PAGE.read_text(encoding="utf-8")
    tables = {name: checked_result(name, out, page, allows_fewer=allows_fewer) for name in names}
    for name, table in tables.items():
        table.write(RESULTS / f"{name}.json")
    try:
        PAGE.write_text(with_tables(page, RESULTS), encoding="utf-8")
    except FileNotFoundError as error:
        advice = "run that table's benchmark, and publish the table by name"
        raise Unpublishable(f"{error.filename} does not exist: {advice}") from None


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.publish", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", metavar="TABLE", help="the tables that were measured again")
    parser.add_argument("--out", type=Path, default=DEFAULT_OUT, help="where the benchmarks saved (default: bench/out)")
    parser.add_argument("--allow-fewer", action="store_true", help="accept a table that lacks published figures")
    options = parser.parse_args(arguments)
    try:
        publish_tables(options.names, options.out, allows_fewer=options.allow_fewer)
    except Unpublishable as error:
        sys.exit(f"error: {error}")
    print(f"Wrote the tables of docs/reference/{PAGE.name}. Check that the sentences around them still hold.")


if __name__ == "__main__":
    main()
