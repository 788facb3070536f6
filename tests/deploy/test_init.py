"""``deploy init`` chooses a working layout, gives each machine only its own keys, and refuses what cannot work."""

import json
import stat
from pathlib import Path

import pytest

from shardraft.cli.main import run
from shardraft.cli.serve import host_command, learner_command
from shardraft.deploy.changes import Changes
from shardraft.deploy.description import DAYS_MAX, read_description
from shardraft.deploy.directory import init_deployment
from shardraft.deploy.environment_file import assignment, read_environment
from shardraft.deploy.manifest import read_manifest
from shardraft.errors import InvalidArgument
from shardraft.tls.credentials import Credentials

HOSTS = "--host=10.0.0.1,10.0.0.2,10.0.0.3"
PROD = Path("prod")


@pytest.fixture(autouse=True)
def _in_a_new_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def init(*arguments):
    return run(["deploy", "init", "prod", *arguments])


def options_of(directory):
    manifest = read_manifest(PROD / directory)
    variables = read_environment(PROD / directory / manifest.environment_file)
    command = host_command if manifest.role == "host" else learner_command
    assert set(variables) <= set(command.variables())
    return {name.removeprefix(command.prefix): value for name, value in variables.items()}


@pytest.mark.heavy
def test_it_chooses_ids_domains_shards_and_parents_and_prints_the_next_steps(capsys):
    assert init(HOSTS, "--learner=10.0.0.4,10.0.0.5", "--parent=10.0.0.5=10.0.0.4", "--processes=4") == 0
    hosts = [options_of(f"10.0.0.{number}") for number in (1, 2, 3)]
    assert [(each["ID"], each["DOMAIN"]) for each in hosts] == [(number, f"machine-{number}") for number in "123"]
    assert {(each["PEER"], each["SHARDS"], each["PROCESSES"], each["NO_BOOTSTRAP"]) for each in hosts} == {
        ("1=10.0.0.1:7400,2=10.0.0.2:7400,3=10.0.0.3:7400", "12", "4", "true")
    }
    first, second = options_of("10.0.0.4"), options_of("10.0.0.5")
    assert sorted(first["PARENT"].split(",")) == [f"10.0.0.{number}:7400" for number in (1, 2, 3)]
    assert (second["ID"], second["PARENT"], second["PROCESSES"]) == ("102", "10.0.0.4:7400", "4")
    output, errors = capsys.readouterr()
    for text in ("install 10.0.0.3 --found\n", "install 10.0.0.4\n", "7400-7403, 7480", "=prod/ops shardraft health"):
        assert text in output
    assert errors == ""


@pytest.mark.heavy
def test_each_key_is_on_one_machine_and_only_the_archiver_is_an_administrator():
    assert init(HOSTS, "--learner=10.0.0.4", "--archiver=10.0.0.4", "--keep=30d", "--tokens") == 0
    files = [path for path in PROD.glob("10.*/**/*") if path.is_file()]
    keys = [path for path in files if b"PRIVATE KEY" in path.read_bytes()]
    assert len({path.read_bytes() for path in [*keys, PROD / "ca/ca.key"]}) == len(keys) + 1 == 10
    assert {stat.S_IMODE(path.stat().st_mode) for path in keys} == {0o600}
    roles = {path.parent: Credentials(path.parent).certificate.principal.role for path in keys}
    assert [folder for folder, role in roles.items() if role == "admin"] == [PROD / "10.0.0.4/archiver"]
    assert read_manifest(PROD / "10.0.0.4").services == ("learner", "archive")
    assert read_environment(PROD / "10.0.0.4/backup.env")["ARCHIVE_KEEP"] == "30d"
    assert options_of("10.0.0.1")["HTTP_TOKENS"] == "/etc/shardraft/tokens.json"
    assert (PROD / "10.0.0.1/tokens.json").read_bytes() == (PROD / "tokens.json").read_bytes()


def test_it_takes_names_ipv6_ports_and_zones():
    hosts = "--host=DB1.Example.@east, [FD00:0::2]:7500@west,fd00::3"
    assert init(hosts, "--learner=bücher.example@west", "--http-port=8443") == 0
    named, numbered = options_of("db1.example"), options_of("fd00__2")
    assert named["PEER"] == "1=db1.example:7400,2=[fd00::2]:7500,3=[fd00::3]:7400"
    assert (named["LISTEN"], named["ADVERTISE"], named["DOMAIN"]) == ("0.0.0.0:7400", "db1.example:7400", "east")
    assert (numbered["LISTEN"], numbered["HTTP"]) == ("[fd00::2]:7500", "[fd00::2]:8443")
    assert Credentials(PROD / "db1.example/gateway").certificate.names == ("db1.example",)
    assert options_of("xn--bcher-kva.example")["PARENT"].startswith("[fd00::2]:7500,")


@pytest.mark.sweep
@pytest.mark.parametrize(("hosts", "founders"), [(1, 1), (2, 1), (4, 3), (6, 5)])
def test_hosts_beyond_the_founders_join(hosts, founders, capsys):
    assert init(*(f"--host=10.0.0.{number + 1}" for number in range(hosts)), "--voters=3", "--json") == 0
    printed = json.loads(capsys.readouterr().out)
    expected = [True] * founders + [False] * (hosts - founders)
    assert [each["command"].endswith("--found") for each in printed["machines"]] == expected
    assert ["JOIN" not in options_of(each["address"]) for each in printed["machines"]] == expected
    assert any("survives no machine's loss" in each for each in printed["warnings"]) == (hosts < 3)


def test_it_warns_of_too_few_zones(capsys):
    assert init("--host=10.0.0.1@a,10.0.0.2@a,10.0.0.3@b") == 0
    assert "fewer than three zones" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("--learner=10.0.0.1:7500", "10.0.0.1 is repeated"),
        ("--host=::ffff:10.0.0.1", "10.0.0.1 is repeated"),
        ("--host=a.example,A.example.", "a.example is repeated"),
        ("--host=0.0.0.0", "not the address of one machine"),
        ("--host=fe80::1%eth0", "link-local"),
        ("--host=10.0.1", "neither a DNS name nor an IP address"),
        ("--host=10.0.0.4,", "neither a DNS name nor an IP address"),
        ("--host=127.0.0.1", "loopback"),
        ("--host=10.0.0.4:7478 --processes=3", "port 7480"),
        ("--host=10.0.0.4:65535 --processes=2", "from 1 to 65534"),
        ("--host=10.0.0.4@", "no zone"),
        ("--host=10.0.0.4@machine-1", "zone 'machine-1' is invalid"),
        ("--host=ca", "name ca is taken"),
        ("--learner=a --learner-processes=9 --shards=8", "founded with 8 shards"),
        ("--learner=a,b --parent=a=b --parent=b=a", "cycle"),
        ("--learner=a --parent=a=a", "cycle"),
        ("--learner=a --parent=a=b", "the parent b is neither"),
        ("--parent=a=10.0.0.1", "not a learner"),
        ("--parent=10.0.0.2=10.0.0.1", "only a learner has parents"),
        ("--archiver=10.0.0.9", "the archiver's machine 10.0.0.9"),
        ("--keep=7d", "no archiver"),
        ("--archiver=10.0.0.1 --keep=0d", "not a duration"),
        ("--client=host-1", "client name"),
        ("--client=../shop", "client name"),
        ("--client=OPS", "name ops is taken"),
        ("--client=shop=root", "read, write or admin"),
        ("--client=shop=write:", "has an empty prefix"),
        ("--client=shop=write:.lo", "locks of all clients"),
        ("--processes=65", "65"),
    ],
)
def test_a_layout_that_cannot_work_is_refused_before_anything_is_written(arguments, cause, capsys):
    assert init(HOSTS, *arguments.split()) == 2
    assert cause in capsys.readouterr().err
    assert not PROD.exists()


def test_the_validity_of_certificates_is_limited(capsys):
    assert init(HOSTS, f"--days={DAYS_MAX + 1}") == 2
    assert str(DAYS_MAX) in capsys.readouterr().err
    with pytest.raises(InvalidArgument, match=f"in days must be from 1 to {DAYS_MAX}"):
        init_deployment(PROD, Changes(hosts=["10.0.0.1"], certificate_days=DAYS_MAX + 1))
    assert not PROD.exists()
    assert init(HOSTS, f"--days={DAYS_MAX}") == 0


@pytest.mark.parametrize("text", ["a b", "a\nX=1", "$HOME", "%i", 'a"', "a'", "a\\", "a;b", "`a`", "a/../b"])
def test_text_that_a_reader_could_interpret_reaches_no_file(text):
    for option in ("--host=", "--host=a@", "--cluster=", "--client=", "--keep=7d"):
        assert init(HOSTS, "--archiver=10.0.0.1", option + text) == 2
    assert not PROD.exists()


def test_an_environment_file_takes_only_literal_values():
    with pytest.raises(InvalidArgument, match="literal text"):
        assignment("NAME", "a\nOTHER=b")


def test_the_clusters_name_is_the_directorys_unless_one_is_given(capsys):
    assert run(["deploy", "init", "my cluster", HOSTS]) == 2
    assert "--cluster" in capsys.readouterr().err
    assert run(["deploy", "init", "my cluster", HOSTS, "--cluster=mine"]) == 0
    assert "SHARDRAFT_CERTIFICATES='my cluster/ops' " in capsys.readouterr().out


def test_a_directory_in_use_is_refused(capsys):
    PROD.mkdir()
    (PROD / "notes").write_text("")
    assert init(HOSTS) == 1
    assert "is not empty" in capsys.readouterr().err
    (PROD / "notes").unlink()
    assert init(HOSTS) == 0
    first = read_description(PROD)
    assert init(HOSTS) == 1
    assert "deploy update" in capsys.readouterr().err
    assert read_description(PROD) == first


def hosts_in(zones):
    return "--host=" + ",".join(f"10.0.0.{number}@{zone}" for number, zone in enumerate(zones, 1))


@pytest.mark.parametrize("zones", ["abcde", "abcdef"])
def test_five_or_more_machines_need_a_choice_of_voters(capsys, zones):
    assert init(hosts_in(zones)) == 2
    refusal = capsys.readouterr().err
    assert "--voters 5 survives the loss of two" in refusal
    assert "--voters 3 survives the loss of only one" in refusal
    assert not PROD.exists()


@pytest.mark.heavy
def test_learners_processes_and_added_hosts_need_no_choice_of_voters():
    assert init(hosts_in("abcd"), "--processes=2", "--learner=10.0.0.8,10.0.0.9") == 0
    assert run(["deploy", "update", "prod", "--host=10.0.0.5"]) == 0


def test_five_machines_with_three_voters_have_the_files_of_earlier_versions(capsys):
    assert init(hosts_in("abcde"), "--voters=3") == 0
    assert "can lose 1 machine." in capsys.readouterr().out
    assert "voters" not in json.loads((PROD / "cluster.json").read_text())
    assert "VOTERS" not in options_of("10.0.0.1")


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("zones", "processes", "losses", "warns"), [("aabbc", 2, 2, False), ("aaabc", 1, 2, True), ("aaabc", 2, 1, False)]
)
def test_five_voters_reach_the_founders_and_survive_an_update(capsys, zones, processes, losses, warns):
    assert init(hosts_in(zones), "--voters=5", f"--processes={processes}", "--json") == 0
    printed = json.loads(capsys.readouterr().out)
    assert (printed["machine_losses_survived"], bool(printed["warnings"])) == (losses, warns)
    assert run(["deploy", "update", "prod", "--host=10.0.0.6"]) == 0
    assert [options_of(f"10.0.0.{number}").get("VOTERS") for number in range(1, 7)] == [*"55555", None]


@pytest.mark.parametrize(("zones", "voters"), [("abcd", 5), ("abcde", 4)])
def test_an_impossible_number_of_voters_is_refused(zones, voters):
    assert init(hosts_in(zones), f"--voters={voters}") == 2
    assert not PROD.exists()


def test_it_prints_the_expect_command_and_lists_the_learners_after_the_hosts(capsys):
    assert init("--host=10.0.0.1", "--learner=10.0.0.4,10.0.0.5", "--archiver=10.0.0.4") == 0
    assert "  SHARDRAFT_CERTIFICATES=prod/ops shardraft expect 101 102 archive\n" in capsys.readouterr().out
    assert (PROD / "ops/endpoints").read_text().split() == ["10.0.0.1:7400", "10.0.0.4:7400", "10.0.0.5:7400"]
