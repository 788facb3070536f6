"""``shardraft help`` prints the pages that other commands name, and groups the many options of servers."""

import re

import pytest

from shardraft.admin.health.causes import Cause
from shardraft.cli.main import group, run
from tests.rules import ROOT, product


def printed(capsys, *arguments):
    assert run(["help", *arguments]) == 0
    return capsys.readouterr().out


def test_a_page_is_printed_whole(capsys):
    assert printed(capsys, "docs/operate/backup.md") == (ROOT / "docs/operate/backup.md").read_text()


def test_an_anchor_selects_a_section_with_its_subsections(capsys):
    text = printed(capsys, "docs/operate/maintenance.md#adding-a-machine")
    assert re.findall(r"(?m)^#+ (.+)", text) == ["Adding a machine", "Adding a learner"]
    assert text.endswith("run: shardraft help docs/operate/maintenance.md\n")


def test_a_comment_in_a_code_block_does_not_end_a_section(capsys):
    assert "--at latest" in printed(capsys, "docs/troubleshooting/undo.md#reading-an-archive")


def test_every_procedure_of_a_finding_and_every_section_that_a_message_names_can_be_opened(capsys):
    links = {f"docs/{cause.remedy.page}" for cause in Cause}
    links.update(link for module in product() for link in re.findall(r"docs/[\w/-]+\.md#[a-z-]+", module.text))
    assert all(printed(capsys, link).startswith("#") for link in links)


@pytest.mark.parametrize(
    ("link", "advice"),
    [
        ("docs/operate/absent" + ".md", "docs/index.md"),  # In two parts, so that it is not taken for a citation.
        ("docs/../README.md", "docs/index.md"),
        ("docs/operate", "docs/index.md"),
        ("docs/operate/backup.md#absent", "docs/operate/backup.md"),
    ],
)
def test_an_unknown_page_or_section_is_refused_with_advice_that_works(link, advice, capsys):
    assert run(["help", link]) == 2
    assert f"shardraft help {advice}" in capsys.readouterr().err
    assert printed(capsys, advice)


@pytest.mark.parametrize("name", ["host", "learner"])
def test_each_option_of_a_server_is_in_one_small_group(name, capsys):
    groups = [re.findall(r"(?m)^  (?:-h, )?(--[\w-]+)", each) for each in sections(capsys, name)]
    options = [each.opts[0] for each in group.get_command(None, name).params if not each.hidden]
    assert sorted(flag for flags in groups for flag in flags) == sorted([*options, "--help"])
    assert max(map(len, groups)) <= 12


def sections(capsys, name):
    """Return the sections of a command's help that list options."""
    return re.split(r"(?m)^[A-Z][\w ]+:$", printed(capsys, name))[1:-1]
