"""The web console in headless Chromium."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.system.operations.browser import chromium_page
from tests.system.operations.site import Site, single_broker

pytestmark = pytest.mark.xdist_group("console")  # one browser for all tests

HOSTILE = '<img src=x onerror="document.title=`hacked`"><script>document.title=`hacked`</script>'


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with single_broker(tmp_path_factory.mktemp("console")) as (running, _):
        yield running


@pytest.fixture(scope="module")
def browser_page() -> Iterator[Page]:
    with chromium_page() as page:
        yield page


@pytest.fixture
def page(browser_page: Page) -> Iterator[Page]:
    """Fails the test on a script error, a policy violation, or a request to another host."""
    faults: list[object] = []
    listeners = {
        "pageerror": lambda error: faults.append(error),
        "console": lambda one: (
            one.type == "error" and "Failed to load" not in one.text and faults.append(one.text)
        ),
        "request": lambda one: one.url.startswith("http://127.0.0.1:") or faults.append(one.url),
    }
    for event, listener in listeners.items():
        browser_page.on(event, listener)
    yield browser_page
    for event, listener in listeners.items():
        browser_page.remove_listener(event, listener)
    assert not faults


def test_a_lagging_group_leads_to_the_transaction_and_its_abort(site: Site, page: Page) -> None:
    topic, producer = site.new_topic(), site.producer(HOSTILE, timeout_ms=600_000)
    producer.begin_transaction()
    site.write(
        producer, topic, [HOSTILE.encode()], key=b"\xff\x00", headers=[(HOSTILE, b'{"id":9007199254740993}')]
    )
    site.commit_offset(HOSTILE, topic, 0)

    page.goto(f"{site.url}/#/topics/{topic}")
    expect(page.locator("tr.undecided")).to_contain_text(HOSTILE)
    page.get_by_role("button", name="0", exact=True).click()
    for text in (HOSTILE, "ff 00", '"id": 9007199254740993'):
        expect(page.get_by_role("dialog")).to_contain_text(text)
    page.keyboard.press("Escape")

    page.get_by_role("link", name="Transactions").click()
    expect(page.locator("rect.bar.warning")).to_have_count(1)
    page.get_by_role("link", name="Consumer groups").first.click()
    page.get_by_role("link", name=HOSTILE).click()
    page.get_by_role("link", name="Find the transaction").click()
    expect(page.locator("main")).to_contain_text(f"{HOSTILE} holds back 1 record")
    page.get_by_role("button", name="Abort transaction").click()
    page.get_by_role("button", name="Cancel").click()
    assert site.api("transactions")["open_count"] == 1
    page.get_by_role("button", name="Abort transaction").click()
    page.get_by_role("dialog").get_by_role("button", name="Abort transaction").click()
    expect(page.locator("main")).to_contain_text(f"No transaction blocks {topic}")
    page.get_by_role("link", name="Messages").click()
    expect(page.locator("tr.aborted")).to_have_count(1)
    assert page.locator("main img, main script").count() == 0


def test_the_segment_graph_follows_split_seal_and_merge(site: Site, page: Page) -> None:
    topic, producer = site.new_topic(4), site.producer()
    page.goto(f"{site.url}/#/topics/{topic}/segments")
    for button, active, total in (("Split", 2, 3), ("Seal", 2, 4), ("Merge", 1, 5)):
        site.write(producer, topic, [b"x"])
        page.get_by_role("button", name=button).first.click()
        page.get_by_role("dialog").get_by_role("button", name=button).click()
        expect(page.locator("g.segment")).to_have_count(total)
        expect(page.locator("g.segment.accent")).to_have_count(active)
    expect(page.locator("path.edge")).to_have_count(5)


def test_messages_are_paged(site: Site, page: Page) -> None:
    topic = site.new_topic(2)
    site.write(site.producer(), topic, [b"record %d." % number for number in range(120)], partition=1)
    page.goto(f"{site.url}/#/topics/{topic}")
    expect(page.locator("main")).to_contain_text("This partition is empty")
    page.get_by_label("Partition").select_option("1")
    for button, newest in (("Older", 69), ("Oldest", 49), ("Newer", 99), ("Follow newest", 119)):
        page.get_by_role("button", name=button, exact=True).click()
        expect(page.locator("tbody tr").first).to_contain_text(f"record {newest}.")
    for tab, text in (("Partitions", "High watermark"), ("Settings", "retention.ms")):
        page.get_by_role("link", name=tab).click()
        expect(page.locator("table")).to_contain_text(text)


def test_a_tiered_topic_shows_which_offsets_are_remote(site: Site, page: Page) -> None:
    assert site.cli("topic", "create", "tiered", "--config", "remote.storage.enable=true").exit_code == 0
    page.goto(f"{site.url}/#/topics/tiered")
    page.get_by_role("link", name="Partitions").click()
    for column in ("Local start", "Uploaded"):
        expect(page.locator("table")).to_contain_text(column)


def test_keyboard_themes_and_empty_and_error_states(tmp_path: Path, page: Page) -> None:
    with single_broker(tmp_path) as (site, broker):
        page.goto(site.url)
        expect(page.locator("main")).to_contain_text("1 of 1")
        for key, text in (
            ("3", "No consumer groups yet"),
            ("4", "No open transactions"),
            ("2", "No topics yet"),
        ):
            page.keyboard.press(key)
            expect(page.locator("main")).to_contain_text(text)
        page.keyboard.press("/")
        page.keyboard.type("t2")
        for name in ("t1", "t2"):
            site.new_topic(name=name)
        expect(page.locator("main")).to_contain_text("2 in total")
        expect(page.locator("tbody a")).to_have_text(["t2"])
        expect(page.get_by_label("Filter topics")).to_be_focused()
        background = "getComputedStyle(document.body).backgroundColor"
        light = page.evaluate(background)
        page.get_by_role("button", name="Theme").click()
        assert page.evaluate(background) != light
        page.goto(f"{site.url}/#/topics/absent")
        expect(page.get_by_role("alert")).to_contain_text("topic 'absent' does not exist")
        page.keyboard.press("1")
        expect(page.locator("main")).to_contain_text("1 of 1")
        broker.sigterm()
        expect(page.get_by_role("alert")).to_contain_text("The broker does not answer")
