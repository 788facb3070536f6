"""``ls`` and ``keep``, and arguments that begin with a dash or a tilde."""

import json

import click
import pytest

from shardraft.cli import data
from shardraft.cli.common.paths import UserFile, UserPath
from shardraft.cli.main import group, run
from shardraft_router.blocking import open_router


@pytest.fixture
def shardraft(cluster, capsys):
    def output_of(command, *arguments, code=0):
        assert run([command, "--endpoint", cluster.endpoints[0], *arguments]) == code
        return capsys.readouterr()[bool(code)]

    return output_of


def test_ls_lists_one_level_page_by_page(shardraft, monkeypatch):
    monkeypatch.setattr(data, "LS_PAGE_CHILDREN", 2)
    for key in ("a", "b/1", "b/2", "c:1", "c:2"):
        shardraft("put", f"ls/{key}", "")
    assert shardraft("ls", "ls/").split() == ["ls/a", "ls/b/", "ls/c:1", "ls/c:2"]
    assert shardraft("ls", "ls/", "--no-whole") == shardraft("ls", "ls/")
    assert shardraft("ls", "ls/", "--limit", "3").split() == ["ls/a", "ls/b/", "ls/c:1"]
    assert json.loads(shardraft("ls", "ls/", "--separator", ":", "--after", "ls/b/2", "--json")) == {"key": "ls/c:"}
    assert "separator" in shardraft("ls", "--separator", "", code=2)


def test_keep_sets_the_ttl_of_an_existing_key(cluster, shardraft):
    assert "no such key" in shardraft("keep", "given-a-ttl", "1000", code=1)
    shardraft("put", "given-a-ttl", "value")
    assert shardraft("keep", "given-a-ttl", "1000") == "expires in 1000 s\n"
    assert shardraft("keep", "given-a-ttl", "1h30m") == "expires in 5400 s\n"
    with open_router(cluster.endpoints) as router:
        assert router.read("given-a-ttl").ttl_seconds > 0
        router.delete("given-a-ttl")


def test_the_error_for_a_negative_value_names_the_remedy(shardraft):
    assert "put -- before" in shardraft("put", "negative", "-1", code=2)
    shardraft("put", "negative", "--", "-1")
    assert shardraft("get", "negative") == "-1\n"


def test_a_tilde_is_the_home_directory_unless_the_path_exists_as_written(shardraft, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "value").write_text("at home")
    shardraft("put", "tilde", "--file=~/value")
    shardraft("get", "tilde", "--file=~/copy")
    assert (tmp_path / "copy").read_text() == "at home"
    (tmp_path / "~/data").mkdir(parents=True)
    assert UserPath().convert("~/data", None, None) == "~/data"


def test_every_path_parameter_expands_a_tilde():
    commands, kinds = [group], set()
    for command in commands:
        kinds |= {type(each.type) for each in command.params if isinstance(each.type, click.Path | click.File)}
        if isinstance(command, click.Group):
            commands += [command.get_command(None, name) for name in command.list_commands(None)]
    assert kinds == {UserPath, UserFile}
