"""``make repeat``: runs the tests that a change adds or edits many times, while other processes keep all cores busy.

A race that an idle machine hides then appears before the change lands.
Each round is a new pytest process, which runs the tests in a new order.
"""

import argparse
import ast
import os
import shlex
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

MARKERS = "not seeds and not planted and not heavy"
"""Tests with these markers only compute, so load cannot change their results."""
BUSY_PER_CORE = 2
BUSY_LOOP = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): sum(range(100_000))"
"""The loop ends with its parent, even if that is killed."""


def git(*arguments):
    return subprocess.run(["git", *arguments], capture_output=True, text=True, check=True).stdout


def default_base():
    """Return the commit at which the branch left origin/main, or on main the previous commit, as .ci/run does."""
    try:
        base = git("merge-base", "HEAD", "origin/main")
    except subprocess.CalledProcessError:
        return "HEAD~1"
    return "HEAD~1" if base == git("rev-parse", "HEAD") else base.strip()


def functions_in(body, prefix=""):
    """Yield the name and the syntax tree of each test. The tree ignores comments and formatting."""
    for node in body:
        if isinstance(node, ast.ClassDef) and node.name.startswith("Test"):
            yield from functions_in(node.body, f"{prefix}{node.name}::")
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test"):
            yield prefix + node.name, ast.dump(node)


def changed_tests(base):
    """Return the ids of the tests that are new or differ since ``base``, committed or not. A moved test is not new."""

    def paths(*command):
        return [path for path in git(*command, "-z", "--", "tests").split("\0") if path.endswith(".py")]

    diff = ("diff", "--name-only", "--no-renames")
    earlier = {
        function
        for path in paths(*diff, "--diff-filter=MD", base)
        for function in functions_in(ast.parse(git("show", f"{base}:{path}")).body)
    }
    current = paths(*diff, "--diff-filter=AM", base) + paths("ls-files", "--others", "--exclude-standard")
    return [
        f"{path}::{name}"
        for path in sorted(current)
        for name, tree in functions_in(ast.parse(Path(path).read_bytes(), path).body)
        if (name, tree) not in earlier
    ]


@contextmanager
def busy_processes(count):
    with ExitStack() as stack:
        for _ in range(count):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", BUSY_LOOP, str(os.getpid())]))
            stack.callback(process.kill)
        yield


def repeat(tests, rounds, load):
    """Run the rounds until one fails, and return the exit code."""
    with busy_processes(load):
        for number in range(1, rounds + 1):
            print(f"round {number} of {rounds}, beside {load} busy processes", flush=True)
            arguments = ["-m", "pytest", "-q", f"--shuffle={number}", "-m", MARKERS, *tests]
            code = subprocess.call([sys.executable, *arguments])
            if code == pytest.ExitCode.NO_TESTS_COLLECTED:
                print("nothing to repeat: these tests only compute, so load cannot change their results")
                return 0
            if code:
                print(f"round {number} of {rounds} FAILED: {shlex.join(['python', *arguments])}")
                return 1
    print(f"all {rounds} rounds passed")
    return 0


def selected_tests(base):
    try:
        tests = changed_tests(base)
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: cannot compare with {base}: {error.stderr.strip()}")
    except (FileNotFoundError, SyntaxError) as error:
        sys.exit(f"error: cannot compare with {base}: {error}")
    ordinary = [test for test in tests if Path(test.partition("::")[0]).name.startswith("test_")]
    ordinary = [test for test in ordinary if not test.startswith("tests/stages/")]
    for test in tests:
        print(test if test in ordinary else f"{test} is left out: it runs only through another file or its own target")
    return ordinary


def main(arguments=None):
    parser = argparse.ArgumentParser(prog="python -m tests.checks.repeat", description=__doc__)
    parser.add_argument("tests", nargs="*", help="files or tests to repeat instead of the changed ones")
    parser.add_argument("--base", help="the commit before the change (default: as in .ci/run)")
    parser.add_argument("--rounds", type=int, default=20, help="default: %(default)s")
    load = BUSY_PER_CORE * (len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count())
    parser.add_argument("--load", type=int, default=load, help="the number of busy processes (default: %(default)s)")
    options = parser.parse_args(arguments)
    if options.rounds < 1 or options.load < 0:
        parser.error("--rounds must be at least 1, and --load at least 0")
    tests = options.tests or selected_tests(options.base or default_base())
    if not tests:
        print("nothing to repeat: the change adds or edits no test")
        return 0
    return repeat(tests, options.rounds, options.load)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
