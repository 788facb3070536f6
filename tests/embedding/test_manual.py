"""The cluster of docs/integrations/embedding.md and its example run as printed. Only their ports are replaced."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from itertools import pairwise

import pytest

from tests.ports import reserve_ports
from tests.rules import ROOT
from tests.test_docs import BIN, EMBEDDED_CLUSTER, blocks_of

pytestmark = pytest.mark.slow
END = "end of the step"


def test_the_first_program_prints_what_the_page_shows(tmp_path):
    program, shown, *_ = blocks_of(EMBEDDED_CLUSTER)
    command = [sys.executable, "-c", program.text.replace("7501", str(*reserve_ports(1)))]
    assert subprocess.check_output(command, cwd=tmp_path, text=True, timeout=120) == shown.text


@pytest.mark.nightly
def test_the_office_grows_loses_a_copy_corrects_a_command_and_restores_a_backup(tmp_path):
    ports = dict(zip([*range(7501, 7507), *range(8001, 8007)], reserve_ports(12), strict=True))
    example = (ROOT / "examples/embedded_cluster.py").read_text()
    example, count = re.subn(r"\d+ \+ options\.id", lambda found: f"({ports})[{found[0]}]", example)
    assert count == 2
    (tmp_path / "examples").mkdir()
    (tmp_path / "examples/embedded_cluster.py").write_text(example)
    blocks = blocks_of(re.sub(r"\b(750|800)\d\b", lambda found: str(ports[int(found[0])]), EMBEDDED_CLUSTER))
    steps = [pair for pair in pairwise([*blocks, blocks[-1]]) if pair[0].language == "sh"]
    script = "".join(f"{step.text}echo {END}\n" for step, _ in steps)
    options = {"cwd": tmp_path, "env": os.environ | {"PATH": f"{BIN}:{os.environ['PATH']}"}, "process_group": 0}
    with (
        open(tmp_path / "output", "w") as output,
        subprocess.Popen(["bash", "-euc", script], stdout=output, stderr=output, **options) as shell,
    ):
        try:
            with suppress(subprocess.TimeoutExpired):
                shell.wait(500)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    printed = (tmp_path / "output").read_text()
    assert shell.returncode == 0, printed
    for (_, shown), part in zip(steps, printed.split(END)[:-1], strict=True):
        for line in shown.text.splitlines() if shown.language == "text" else ():
            pattern = ".*".join(map(re.escape, line.split("...")))
            assert re.search(f"^{pattern}$", part, re.MULTILINE), printed
