"""Tests of the status page in Chromium."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from typing import Any

import pytest
from selenium import webdriver
from starlette.routing import Mount, Router

import coordlib
from tests.support.programs import until
from tests.support.status_site import TOKEN, Site, site_of

pytestmark = pytest.mark.slow
IS_REQUIRED = os.environ.get("REQUIRE_BROWSER") == "1"
BROKEN_WORDS = """
const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT), range = new Range(), broken = [];
while (texts.nextNode()) {
  for (const word of texts.currentNode.data.matchAll(/[^ ]+/g)) {
    range.setStart(texts.currentNode, word.index);
    range.setEnd(texts.currentNode, word.index + word[0].length);
    if (word[0].trim() && new Set([...range.getClientRects()].map(box => box.top)).size > 1) broken.push(word[0]);
  }
}
return broken;
"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    program, driver = shutil.which("chromium"), shutil.which("chromedriver")
    if program is None or driver is None:
        assert not IS_REQUIRED, "chromium and chromedriver are required"
        pytest.skip("Chromium is not installed: apt-get install chromium chromium-driver")
    options = webdriver.ChromeOptions()
    options.binary_location = program
    for argument in ("headless", "no-sandbox", "disable-gpu", "disable-dev-shm-usage", "no-proxy-server"):
        options.add_argument(f"--{argument}")
    options.add_argument("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
    with webdriver.Chrome(options, webdriver.ChromeService(driver)) as browser:
        yield browser


def shows(browser: Any, words: str) -> bool:
    return words in browser.execute_script("return document.body.innerText")


def log_in(browser: Any, token: str = TOKEN) -> None:
    until(lambda: shows(browser, "Enter the token"))
    browser.find_element("id", "token").send_keys(f"{token}\n")
    until(lambda: shows(browser, "local leads term 1" if token == TOKEN else "The token is wrong"))


def test_the_page_asks_for_the_token_and_follows_the_cluster(browser: Any, cluster: coordlib.Cluster) -> None:
    with site_of(Router([Mount("/ops", cluster.asgi())]), "ops") as site:
        browser.get(site.url)
        log_in(browser, "wrong")
        log_in(browser)
        browser.get_log("browser")  # discard the errors logged before the login
        browser.refresh()
        until(lambda: shows(browser, "No lock is held"))
        browser.execute_script("getSelection().selectAllChildren(document.querySelector('.member code'))")
        with cluster.lock("invoices"), cluster.lock("report"):
            until(lambda: shows(browser, "invoices") and shows(browser, "report"))
            assert not shows(browser, "Break")
            # Updating the page must not clear the text that the user has selected.
            assert browser.execute_script("return String(getSelection())").startswith("memory://")
            browser.find_element("id", "prefix").send_keys("rep")
            until(lambda: not shows(browser, "invoices") and shows(browser, "report"))
        # The page must load nothing from other hosts.
        loaded = browser.execute_script("return performance.getEntriesByType('resource').map(one => one.name)")
        assert loaded and all(url.startswith(site.url) for url in loaded)
        assert browser.get_log("browser") == []
    until(lambda: shows(browser, "does not answer"))
    assert browser.title == "local: offline"


def test_html_in_a_lock_name_is_shown_as_text(browser: Any, cluster: coordlib.Cluster, site: Site) -> None:
    """Lock names may contain user input, so rendering them as HTML would allow cross-site scripting."""
    name = "<img src=x onerror=alert(1)>"
    browser.get(site.url)
    log_in(browser)
    with cluster.lock(name):
        until(lambda: shows(browser, name))
        assert browser.find_elements("css selector", "img[onerror]") == []


def test_a_writable_page_breaks_a_lock_after_confirmation(browser: Any, cluster: coordlib.Cluster) -> None:
    lock = cluster.lock("a&b ü")
    lock.acquire()
    with site_of(cluster.asgi(read_only=False)) as site:
        browser.get(site.url)
        log_in(browser)
        for answer in ("dismiss", "accept"):
            assert lock.locked()
            browser.find_element("css selector", "td button").click()
            getattr(browser.switch_to.alert, answer)()
        until(lambda: shows(browser, "No lock is held"))


def test_the_page_fits_every_screen_in_light_and_dark_and_breaks_no_word(
    browser: Any, cluster: coordlib.Cluster, site: Site
) -> None:
    for name in ("long" * 60, "eu-west/" * 10):
        cluster.map(name)[1] = 1
    browser.get(site.url)
    log_in(browser)
    backgrounds = set()
    for width, scheme in ((320, "dark"), (390, "light"), (768, "light"), (1440, "dark")):
        screen = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})
        assert browser.execute_script("return document.documentElement.scrollWidth") <= width
        assert browser.execute_script(BROKEN_WORDS) == []
        backgrounds.add(browser.execute_script("return getComputedStyle(document.body).backgroundColor"))
    assert len(backgrounds) == 2
