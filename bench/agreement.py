"""Checks that the rates of ``shardraft bench`` are within a fifth of those of ``python -m bench``.

Both load the same three hosts with eight shards in alternating rounds, from one process, with equally many keys, value
bytes and calls in flight. Exits with code 1 if a median ratio is outside the tolerance. Use an otherwise idle machine.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import attrs
import trio

from bench.harness.keys import VALUE_BYTES
from bench.harness.rows import Cluster, Kind, Row
from bench.harness.saved import Figure
from bench.harness.spread import spread
from bench.harness.stage import Stage
from bench.harness.workloads import run_row
from bench.systems.shardraft import Shardraft, ShardraftServers
from shardraft.benchmark.workloads import LIST_KEYS

TOLERANCE: Final = 0.2
KEYS: Final = 1_000
"""The comparison's transfers always use this many accounts. Its puts write new keys, while the command's overwrite."""
ROWS: Final = {
    64: {
        "put": Row(key="", kind=Kind.PUTS),
        "get": Row(key="", kind=Kind.GETS, records=KEYS),
        "stale-get": Row(key="", kind=Kind.STALE_GETS, records=KEYS),
    },
    1: {
        "put": Row(key="", kind=Kind.PUTS),
        "get": Row(key="", kind=Kind.GETS, records=KEYS),
        "list": Row(key="", kind=Kind.WORKERS, mix="list", records=LIST_KEYS),
        "transfer": Row(key="", kind=Kind.WORKERS, mix="bank"),
    },
}
"""By the calls in flight, the comparison's row for each workload of the command."""


async def command_rates(endpoints: list[str], in_flight: int, seconds: float) -> dict[str, float]:
    command = [sys.executable, "-m", "shardraft", "bench", "--yes", "--json", f"--endpoint={','.join(endpoints)}"]
    command += [f"--workloads={','.join(ROWS[in_flight])}", f"--duration={seconds}", f"--keys={KEYS}"]
    command += [f"--value-bytes={VALUE_BYTES}", f"--in-flight={in_flight}", "--processes=1"]
    ran = await trio.run_process(command, capture_stdout=True, capture_stderr=True, check=False)
    if ran.returncode:
        raise RuntimeError(f"shardraft bench failed: {ran.stderr.decode()}")
    return {each["name"]: each["calls_per_second"] for each in json.loads(ran.stdout)["workloads"]}


async def comparison_rates(stage: Stage, in_flight: int, seconds: float, number: int) -> dict[str, float]:
    rates = {}
    for name, row in ROWS[in_flight].items():
        timed = attrs.evolve(row, key=f"{number}", in_flight=in_flight, seconds=seconds, warm_up_seconds=seconds / 5)
        result = await run_row(stage, timed)
        if result.wrong:
            raise RuntimeError(f"{result.wrong} results are wrong in {timed.workload}")
        rates[name] = result.operations / result.seconds
    return rates


async def compare(servers: ShardraftServers, rounds: int, seconds: float) -> bool:
    """Print the rates of both programs, and return whether they agree."""
    system, ratios = Shardraft("shardraft", "trio"), []
    stage = Stage(system, servers, await system.connect(servers))
    try:
        for in_flight, rows in ROWS.items():
            command, comparison = [], []
            for number in range(rounds):
                command.append(await command_rates(servers.endpoints, in_flight, seconds))
                comparison.append(await comparison_rates(stage, in_flight, seconds, number))
            for name in rows:
                rates, reference = [each[name] for each in command], [each[name] for each in comparison]
                ratios.append(Figure.ratio(rates, reference))
                print(f"{name}, {in_flight} in flight: command {spread(rates, ',.0f')},", end=" ")
                print(f"comparison {spread(reference, ',.0f')}, ratio {spread(ratios[-1].rounds, '.2f')}", flush=True)
    finally:
        await stage.client.close()
    return all(abs(each.median - 1) <= TOLERANCE for each in ratios)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.agreement", description=__doc__)
    parser.add_argument("--rounds", type=int, choices=range(1, 100), default=5, metavar="N", help="default: 5")
    parser.add_argument("--seconds", type=float, default=0.5, help="the length of a round (default: 0.5)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        servers = ShardraftServers(Path(directory), Cluster())
        stack.callback(servers.stop)
        if not trio.run(compare, servers, options.rounds, options.seconds):
            raise SystemExit(f"error: a median ratio differs from 1 by more than {TOLERANCE}")


if __name__ == "__main__":
    main()
