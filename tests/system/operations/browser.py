"""Starts the system's Chromium under Playwright."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from playwright.sync_api import Page, expect, sync_playwright

from tests.support.toolchains import require_program
from tests.system.operations.site import TIMEOUT_S


@contextmanager
def chromium_page(**options: Any) -> Iterator[Page]:
    """One headless page. `options` go to Playwright's `new_page`."""
    program = require_program("chromium", "the web console is tested in it")
    expect.set_options(timeout=TIMEOUT_S * 1000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=program, args=["--disable-gpu", "--disable-quic"]
        )
        try:
            page = browser.new_page(viewport={"width": 1360, "height": 860}, **options)
            page.set_default_timeout(TIMEOUT_S * 1000)
            yield page
        finally:
            browser.close()
