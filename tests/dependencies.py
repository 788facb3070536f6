"""``python -m tests.dependencies oldest|newest`` prints the requirements that ``make test-dependencies`` installs."""

import re
import sys
import tomllib
from pathlib import Path

TESTED = ("click", "httptools")


def requirements(end: str) -> list[str]:
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
    ranges = [line for line in project["dependencies"] if line.startswith(TESTED)]
    return {"oldest": [re.sub(r">=([^,]+).*", r"==\1", line) for line in ranges], "newest": ranges}[end]


if __name__ == "__main__":
    print(*requirements(sys.argv[1]))
