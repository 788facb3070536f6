"""Opens and checks the status page in headless Chromium. Screenshots are saved in build/screenshots."""

import re
from contextlib import contextmanager

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

from tests.rules import ROOT

FLAGS = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update"]
VIEWPORT = {"width": 1360, "height": 900}
NAMES = "#key-list td:first-child"
expect.set_options(timeout=60_000)


def is_below(base, url):
    return re.sub(r"//[^/]*@", "//", url, count=1).startswith(base)


@contextmanager
def page_of(browser, base, **options):
    """Open a tab that fails the test on a script error, a policy violation or a request outside ``base``."""
    problems = []
    with browser.new_context(base_url=base, viewport=VIEWPORT, **options) as context:
        page = context.new_page()
        page.on("pageerror", lambda error: problems.append(error.stack))
        page.on("dialog", lambda dialog: problems.append(dialog.message))
        page.on("console", lambda line: "Failed to load resource" in line.text or problems.append(line.text))
        page.on("request", lambda request: is_below(base, request.url) or problems.append(request.url))
        try:
            yield page
        finally:
            assert not problems


def audit(page, name):
    """Run the axe accessibility check and take a screenshot, in both themes."""
    for theme in ("dark", "light"):
        page.emulate_media(color_scheme=theme)
        expect(page.locator("html")).to_have_attribute("data-theme", theme)
        page.screenshot(path=ROOT / f"build/screenshots/{name}-{theme}.png", full_page=True, caret="initial")
        results = Axe().run(page, options={"resultTypes": ["violations"], "preload": False})
        assert not results.violations_count, results.generate_report()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def tab_to(page, target):
    expect(target).to_be_visible()
    for _ in range(100):
        page.keyboard.press("Tab")
        if target.evaluate("element => element === document.activeElement"):
            return
    pytest.fail(f"the keyboard does not reach {target}")


def close_value(page):
    page.keyboard.press("Escape")
    expect(page).not_to_have_url(re.compile("key="))
