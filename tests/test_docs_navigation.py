"""Readers can reach every page of the manual, both on the site and in the repository."""

import posixpath
import re

import shardraft_router
from docs.tools import generate, navigation
from tests.rules import ROOT

DOCS = ROOT / "docs"
INDEX = (DOCS / "index.md").read_text()
COMMITTED = {
    path.relative_to(DOCS).with_suffix("").as_posix(): path.read_text()
    for path in DOCS.rglob("*.md")
    if path.parent.name != "sections"
}
SITE = COMMITTED | navigation.section_pages(INDEX)
API = {f"{name}.md": text for name, text in COMMITTED.items() if name.startswith("reference/python-api/")}


def children(name):
    folder = posixpath.dirname(name)
    return [posixpath.normpath(posixpath.join(folder, child)) for child in navigation.children(name, SITE[name])]


def subtree(name):
    return [name, *(page for child in children(name) for page in subtree(child))]


def headings(text):
    return re.findall(r"^#+ (.+)$", text, re.MULTILINE)


def test_the_sidebar_has_every_page_once():
    assert sorted(subtree("index")) == sorted(SITE)


def test_the_sidebar_has_nine_sections_and_nests_the_protocol_and_the_api():
    assert len(children("index")) == 9
    assert children("sections/troubleshooting")[0] == "troubleshooting/cannot-connect"
    for parent, folder in (("internals/protocol", "protocol/"), ("reference/python-api", "reference/python-api/")):
        assert set(children(parent)) == {name for name in SITE if name.startswith(folder)}


def test_each_page_is_in_the_folder_of_its_section():
    for section in children("index"):
        assert {posixpath.dirname(page) for page in children(section)} == {posixpath.basename(section)}


def test_the_contents_call_each_page_by_its_title():
    contents = INDEX + SITE["internals/protocol"].replace("](../", "](")
    listed = re.findall(r"^\| \[([^]]+)\]\(([\w/-]+)\.md\) \|", contents, re.MULTILINE)
    titled = {name: title for title, name in listed if not SITE[name].startswith("```{include}")}
    assert titled == {name: headings(SITE[name])[0] for name in titled}


def test_the_home_page_has_the_examples_and_the_picture_of_the_readme_but_no_contents():
    home = navigation.site_source("index", INDEX)
    # tests/test_docs.py runs only the README's copies.
    blocks = re.findall(r"^```(?:sh|python)\n.*?^```", home, re.DOTALL | re.MULTILINE)
    assert any("open_router" in block for block in blocks)
    assert [block for block in blocks if block not in (ROOT / "README.md").read_text()] == []
    assert "(status-page.png)" in home
    assert "Troubleshooting" in set(headings(INDEX)) - set(headings(home))


def test_only_the_pages_of_the_protocol_are_left_out_of_the_search():
    hidden = {name for name, text in SITE.items() if navigation.site_source(name, text).startswith("---\nnosearch")}
    assert hidden == set(children("internals/protocol"))


def test_the_api_shows_the_overloads_of_a_method_and_the_rules_of_the_blocking_client():
    page = generate.api_references()["reference/python-api/router.md"]
    signatures = page.split("## Router.get\n")[1].split("```")[1]
    assert re.findall(r"-> (.+)", signatures) == ["bytes | None", "bytes | Default"]
    assert "python/blocking.md#threads" in page


def test_a_build_removes_the_page_of_a_renamed_section(tmp_path):
    for title in ("Before", "After"):
        (tmp_path / "index.md").write_text(f"{navigation.CONTENTS_MARKER}\n## {title}\n\n[Page](page.md)\n")
        navigation.write_section_pages(tmp_path)
    written = {path.name: path.read_text() for path in (tmp_path / "sections").iterdir()}
    assert written == {"after.md": "# After\n\n[Page](../page.md)\n"}


def test_the_committed_pages_of_the_api_are_current():
    is_current = generate.api_references() == API
    assert is_current, f"docs/reference/python-api is out of date: run `{generate.COMMAND}`, and commit the result"


def test_the_api_reference_has_every_public_name_and_method_of_the_client():
    exports = {name: getattr(shardraft_router, name) for name in shardraft_router.__all__ if name[0] != "_"}
    former = {name for name, each in exports.items() if isinstance(each, type) and each.__name__ != name}
    methods = {
        f"Router.{name}" for name, each in vars(shardraft_router.Router).items() if name[0] != "_" and callable(each)
    }
    assert (set(exports) - former | methods) - set(headings("".join(API.values()))) == set()
