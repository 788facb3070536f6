"""A build prints its progress while it runs, because pip's spinner moves only when a line arrives."""

import subprocess
import sys

from compiling import compiler
from compiling.toolchain import error_of
from tests.rules import ROOT

BUILD = """
import sys
from compiling.progress import heartbeat
from compiling.toolchain import error_of
with heartbeat(0.01):
    error_of([sys.executable, "-c", "from compiling.progress import report; report('step 1'); input()"])
"""


def test_steps_and_heartbeats_arrive_before_the_build_ends():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", BUILD], cwd=ROOT, **pipes) as build:
        assert build.stderr.readline() == "step 1\n"
        assert build.stdout.readline().startswith("still compiling, after ")
        build.communicate("\n")
    assert build.returncode == 0


def test_the_compiled_files_are_counted(capsys):
    compiler._run_all([["true"]] * 12)
    assert capsys.readouterr().out == "compiled 10 of 12 C files\ncompiled 12 of 12 C files\n"


def test_a_killed_build_does_not_give_its_progress_as_the_reason():
    assert error_of(["sh", "-c", "echo compiled 10 of 12 C files; kill -9 $$"]) == "killed by signal 9"
