"""No command overwrites or ignores its own input, however a shell passes it."""

import shlex
import subprocess
from pathlib import Path

import pytest

from shardraft.cli.main import run
from shardraft.local.layout import SHARDRAFT

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch, cluster):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHARDRAFT_ENDPOINT", cluster.endpoints[0])
    Path("site").mkdir()
    Path("site/a.env").write_text("own-input=1\n")
    Path("link").symlink_to("site/a.env")
    Path("hard").hardlink_to("site/a.env")


def shell(line):
    script = f'shardraft() {{ {shlex.join(SHARDRAFT)} "$@"; }}; {line}'
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False)


def assert_refused(line, path):
    before, result = Path(path).read_bytes(), shell(line)
    assert (result.returncode, Path(path).read_bytes()) == (2, before), result.stderr


@pytest.mark.parametrize(
    "line",
    [
        "shardraft import site/a.env --failed link",
        "shardraft import - --failed hard < site/a.env",
        "shardraft import /dev/stdin --failed hard < site/a.env",
        "cat site/a.env | shardraft import - --failed site/a.env",
        "shardraft import site --failed hard",
        "shardraft import site >> site/a.env",
        "shardraft import - --dry-run < hard >> link",
        "shardraft put own-input --file link >> hard",
    ],
)
def test_the_source_stays(line):
    assert_refused(line, "site/a.env")


def test_a_list_of_failures_can_be_written_again():
    for _ in range(2):
        assert "line 2" in shell("printf 'own-input=1\\nstray' | shardraft import - --failed failed").stderr
        assert Path("failed").read_text().startswith('{"line": 2')
    for _ in range(2):
        assert "written 1 key" in shell("shardraft import site --prefix own-input/ --failed site/new").stdout


def test_a_log_inside_the_imported_directory_is_left_out():
    line = "shardraft import site --prefix own-log/ >> site/import.log"
    assert shell(line).returncode == 0
    assert "--exclude it" in shell(line).stderr
    assert shell(f"{line} --exclude import.log").returncode == 0
    assert shell("shardraft scan own-log/ --keys-only").stdout == "own-log/a.env\n"


def test_a_file_that_the_shell_has_emptied_does_not_empty_the_key():
    result = shell("shardraft put emptied old; shardraft put emptied --file hard > hard; shardraft get emptied")
    assert result.stdout.endswith("\nold\n")


def test_a_backup_and_a_token_file_stay():
    assert run(["backup", "saved"]) == run(["tokens", "create", "a", "--file", "tokens", "--grant", "read"]) == 0
    for line in (
        "shardraft export ./saved --from saved",
        "shardraft export saved --from - < saved",
        "cat saved | shardraft export saved --from -",
        "shardraft export --from saved >> saved",
        "shardraft backup --check saved >> saved",
    ):
        assert_refused(line, "saved")
    assert_refused("shardraft tokens create b --file tokens --grant read >> tokens", "tokens")
    assert shell("cat saved | shardraft export other --from -").returncode == 0


@pytest.mark.parametrize("words", ["get k --file", "export", "backup", "import site --failed"])
def test_the_private_key_stays(words):
    Path("ops").mkdir()
    Path("ops/tls.key").write_text("key")
    line = f"shardraft {words} ops/tls.key --certificates ops"
    assert_refused(line, "ops/tls.key")
    assert "needs tls.key" in shell(line).stderr


def test_the_settings_of_a_local_cluster_stay():
    Path("settings").write_text("[limits]\n")
    assert_refused("shardraft dev --data-dir data --port 0 --config settings --ready-file settings", "settings")


def test_a_dash_is_stored_only_if_nothing_is_piped():
    for line in ("echo new | shardraft put dash -", "shardraft put dash - < hard"):
        refused = shell(line)
        assert (refused.returncode, "--file -" in refused.stderr, "add </dev/null" in refused.stderr) == (2, True, True)
    assert shell("printf new | shardraft put dash --file -; shardraft get dash").stdout.endswith("\nnew\n")
    assert shell("echo new | shardraft put dash - </dev/null; shardraft get dash").stdout.endswith("\n-\n")
