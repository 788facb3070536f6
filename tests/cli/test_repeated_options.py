"""What each option of each command does when it is given twice."""

import click
import pytest

from shardraft.cli.main import group, run

SINGLE = "--after --end --from --key --key-field --prefix --role --separator --start"
"""The options that select keys or grant access."""
LAST_WINS = """
    --advertise --at-least --backup --certificates --cluster --config --data-dir --days --dir --domain --encoding
    --failed --file --for --format --founding-id --grace --hold --hold-feature-level --holder --hosts --http
    --http-certificates --if-revision --interval --kinds --late-learners --leader-priority --learners --limit --listen
    --log-format --log-level --max-age --only-faults --outage --partitioning --port --quoting --readers --ready-file
    --regions --saved-lists --seconds --seed --seeds --shards --socket --spares --ticket --timeout --tls --token --ttl
    --ttl-field --value-field --values --via --via-headers-file --voters --wait --watchers --within --modes
    --keep --child --http-processes --https-certificate --https-key --parts --process-index --processes --lease-ttl
    --http-drain --cluster-domain --namespace --duration --in-flight --keys --rate --value-bytes
"""
"""Settings, which a script may override by appending another value."""


def options_of(command, words=()):
    for option in command.params:
        if isinstance(option, click.Option) and not option.is_flag:
            yield words, command, option
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from options_of(command.get_command(context, name), (*words, name))


SELECTING = {
    " ".join([*words, option.opts[0]]): (command, option)
    for words, command, option in options_of(group)
    if option.opts[0] in SINGLE.split()
}


def test_only_settings_keep_the_last_of_several_values():
    assert {option.opts[0] for _, _, option in options_of(group) if not option.multiple} == set(LAST_WINS.split())
    assert {line.split()[-1] for line in SELECTING} == set(SINGLE.split())


@pytest.mark.parametrize("line", SELECTING)
def test_a_second_value_is_refused_unless_it_is_the_same(line, tmp_path, monkeypatch, capsys):
    (command, option), (*words, flag) = SELECTING[line], line.split()
    received = []
    monkeypatch.setattr(command, "callback", lambda **values: received.append(str(values[option.name])))
    monkeypatch.chdir(tmp_path)
    for name in ("read", "write"):  # These values are valid as keys, roles and files.
        (tmp_path / name).touch()
    if any(isinstance(each, click.Argument) for each in command.params):
        words.append("read")
    assert run([*words, flag, "read", f"{flag}=write"]) == 2
    assert f"'{flag}': it takes one value" in capsys.readouterr().err
    assert run([*words, flag, "write", f"{flag}=write"]) == 0
    assert received == ["write"]


@pytest.mark.parametrize(
    "line", ["learner --part", "host --http-tokens", "gateway --http-tokens", "tokens list --file"]
)
def test_a_second_part_or_token_file_is_refused(line, capsys):
    *words, flag = line.split()
    assert run([*words, flag, "1/2", flag, "2/2"]) == 2
    assert "it takes one value" in capsys.readouterr().err


def test_a_path_from_the_environment_is_one_value(monkeypatch):
    command, received = group.get_command(click.Context(group), "learner"), {}
    monkeypatch.setattr(command, "callback", received.update)
    monkeypatch.setenv("SHARDRAFT_LEARNER_HTTP_TOKENS", "our tokens, new")
    assert run(["learner", "--id=101", "--listen=127.0.0.1:1", "--parent=127.0.0.1:2", "--data-dir=unused"]) == 0
    assert received["http_tokens"].name == "our tokens, new"
