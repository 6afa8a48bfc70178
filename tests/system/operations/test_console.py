"""The web console in headless Chromium."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from tests.support.schema_registry import avro_record, record_schema, register, stub_registry
from tests.system.operations.browser import chromium_page
from tests.system.operations.site import Site, single_broker

pytestmark = pytest.mark.xdist_group("console")  # one browser for all tests

HOSTILE = '<img src=x onerror="document.title=`hacked`"><script>document.title=`hacked`</script>'


@pytest.fixture(scope="module")
def registry_url() -> Iterator[str]:
    with stub_registry() as registry:
        yield registry.url


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, registry_url: str) -> Iterator[Site]:
    config = f"""
        transaction_stuck_ms = 1
        remote_storage.url = "{tmp_path_factory.mktemp("store")}"
        schema_registry.url = "{registry_url}"
        security = {{authorization = true, super_users = ["User:ANONYMOUS"]}}
    """
    with single_broker(tmp_path_factory.mktemp("console"), config) as (running, _):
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
    expect(page.locator("tbody tr").first).to_contain_text("record 119.")
    page.get_by_label("Partition").select_option("0")
    expect(page.locator("main")).to_contain_text("This partition is empty")
    page.get_by_label("Partition").select_option("1")
    for button, newest in (("Older", 69), ("Oldest", 49), ("Newer", 99), ("Follow newest", 119)):
        page.get_by_role("button", name=button, exact=True).click()
        expect(page.locator("tbody tr").first).to_contain_text(f"record {newest}.")
    for tab, text in (("Partitions", "High watermark"), ("Settings", "retention.ms")):
        page.get_by_role("link", name=tab).click()
        expect(page.locator("table")).to_contain_text(text)


def fill_in(page: Page, button: str, values: dict[str, str] | None = None) -> None:
    """Open a dialog, and set its fields by their names."""
    page.get_by_role("button", name=button, exact=True).first.click()
    for name, value in (values or {}).items():
        control = page.locator(f'dialog [name="{name}"]')
        match control.evaluate("one => one.type"):
            case "select-one":
                control.select_option(value)
            case "checkbox":
                control.check()
            case _:
                control.fill(value)


def submit(
    page: Page, button: str, values: dict[str, str] | None = None, *, preview: str = "", error: str = ""
) -> None:
    """Fill in a dialog and confirm it."""
    fill_in(page, button, values)
    expect(page.get_by_role("dialog")).to_contain_text(preview)
    page.locator('dialog [name="confirm"]').click()
    if error:
        expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text(error)
        page.keyboard.press("Escape")
    expect(page.locator("dialog")).to_have_count(0)


def test_an_avro_record_is_found_by_its_key_and_a_group_is_moved(
    site: Site, page: Page, registry_url: str
) -> None:
    topic, schema = site.new_topic(3), record_schema("Order", note="string")
    schema_id, producer = register(registry_url, topic, schema), site.producer()
    for number in range(9):
        value = avro_record(schema_id, schema, {"note": f"{HOSTILE} {'x' * 20_000} end {number}"})
        site.write(producer, topic, [value], number % 3, key=f"order-{number}")
    site.commit_offset("billing", topic, 0, 2)

    def committed() -> list[int | None]:
        return [one["committed_offset"] for one in site.api("group?name=billing")["partitions"]]

    page.goto(f"{site.url}/#/topics/{topic}")
    page.get_by_label("Key").fill("order-5")
    page.keyboard.press("Enter")
    expect(page.locator("main")).to_contain_text("1 record found · Finished: 9 of 9 offsets")
    page.locator("tbody tr").click()
    expect(page.get_by_role("dialog")).to_contain_text('end 5"')
    assert page.locator("dialog img").count() == 0
    submit(page, "Move a group past this record", preview="also skips the 1 offset")
    assert committed() == [None, None, 2]
    page.get_by_role("link", name="Consumers", exact=True).click()
    page.get_by_role("link", name="billing").click()
    submit(page, "Skip a record", preview="order-0")
    submit(
        page, "Reset offsets", {"partition": "2", "kind": "shift", "target": "-1"}, preview="reads 1 again"
    )
    assert committed() == [1, None, 1]
    submit(page, "Reset offsets", {"kind": "time", "target": "2200-01-01T00:00"}, preview="skips 2")
    assert committed() == [3, 3, 3]
    submit(page, "Delete group")
    assert "billing" not in [one["name"] for one in site.api("groups")]


def test_a_queue_is_watched_reset_and_deleted(site: Site, page: Page) -> None:
    topic = site.new_topic()
    site.write(site.producer(), topic, [b"a", b"b", b"c"], 0)
    assert site.cli("queue", "create", "mailers", "-t", topic, "--dead-letters", "dlq.mail").exit_code == 0
    backlog = f"sealog_queue_backlog{{group=mailers,topic={topic}}}"
    assert site.metric(backlog) == 3
    page.goto(f"{site.url}/#/queues")
    page.get_by_role("link", name="mailers").click()
    expect(page.locator("main")).to_contain_text("After 5 deliveries it goes to dlq.mail.")
    submit(page, "Reset start", {"kind": "offset", "target": "2"}, preview="skips 2")
    assert site.metric(backlog) == 1
    submit(page, "Delete queue")
    expect(page.locator("main")).to_contain_text("No queues yet")


def test_a_search_is_stopped_and_continued(site: Site, page: Page) -> None:
    topic = site.new_topic(2)
    for partition in range(2):
        site.write(site.producer(), topic, [b"hay", b"Needle"], partition)
    page.goto(f"{site.url}/#/topics/{topic}")
    page.route(re.compile(r"messages\?.*partition=1"), lambda _: None)  # This request is never answered.
    page.get_by_label("Text").fill("needle")
    page.keyboard.press("Enter")
    expect(page.locator("main")).to_contain_text("1 record found · Searching: 2 of 4")
    page.get_by_role("button", name="Stop").click()
    expect(page.locator("main")).to_contain_text("Stopped: 2 of 4")
    page.unroute_all(behavior="ignoreErrors")
    page.get_by_role("button", name="Continue").click()
    expect(page.locator("main")).to_contain_text("2 records found · Finished")
    page.get_by_role("button", name="Clear").click()
    expect(page.locator("tbody tr")).to_have_count(4)


def test_a_topic_is_created_changed_and_deleted(site: Site, page: Page) -> None:
    page.goto(f"{site.url}/#/topics")
    submit(page, "Create topic", {"name": "made", "others": "segment.ms=soon"}, error="segment.ms")
    submit(page, "Create topic", {"name": "made", "partitions": "2", "retention.ms": "3600000"})
    page.get_by_role("link", name="made").click()
    submit(page, "Produce record", {"key": "k", "value": "hello", "headers": "a=b"})
    expect(page.locator("tbody")).to_contain_text("hello")
    submit(page, "Delete records", {"kind": "end"}, preview="This deletes 1 offset")
    expect(page.locator("main")).to_contain_text("No records here")
    page.get_by_role("link", name="Partitions").click()
    submit(page, "Add partitions", {"total": "5"})
    expect(page.locator("tbody tr")).to_have_count(5)
    page.get_by_role("link", name="Settings").click()
    submit(page, "Edit", {"value": "7200000"})
    expect(page.locator("tbody tr").first).to_contain_text("7200000 2 h")
    submit(page, "Edit", {"restore": "on"})
    expect(page.locator("tbody")).not_to_contain_text("set on topic")
    submit(page, "Delete topic", {"name": "other"}, error="name is made")
    submit(page, "Delete topic", {"name": "made"})
    assert "made" not in [one["name"] for one in site.api("topics")]


def test_a_tenant_is_evicted_and_readmitted(site: Site, page: Page) -> None:
    # This broker has no logins, so ann holds nothing and has to be put on the list.
    usage = site.api("tenants?name=ann")
    usage["usage"] = [one for one in usage["usage"] if one["resource"] == "connections"]
    page.route("**/api/v1/tenants*", lambda route: route.fulfill(json=usage))
    page.goto(f"{site.url}/#/security/tenants?filter=user:ann")
    submit(page, "Change share", {"share": "7"})
    assert site.api("quotas") == [{"entity": {"user": "ann"}, "limits": {"connections": 7}}]
    submit(page, "Evict")
    page.unroute("**/api/v1/tenants*")
    expect(page.get_by_text("Evicted", exact=True).first).to_be_visible()
    submit(page, "Readmit")
    assert site.api("quotas") == []


def test_users_acls_and_quotas_are_edited(site: Site, page: Page) -> None:
    page.goto(f"{site.url}/#/security")
    user = {"name": "ann", "password": "secret", "repeated": "secret"}
    submit(page, "Create user", user)
    submit(page, "Create user", user, error="exists already")
    submit(page, "Change password", {"password": "new", "repeated": "new"})
    page.get_by_role("link", name="Permissions").click()
    submit(
        page,
        "Add ACLs",
        {"principal": "ann", "resource": "GROUP", "name": "a-", "pattern": "PREFIXED", "READ": "on"},
    )
    assert "User:ann * ALLOW READ GROUP a- PREFIXED" in " ".join(site.cli("acl", "list").output.split())
    page.get_by_role("link", name="Quotas").click()
    submit(page, "Add quota", {"user": "ann", "client-id": "*", "producer_byte_rate": "1024"})
    submit(page, "Edit", {"producer_byte_rate": "", "request_percentage": "12.5"})
    assert site.api("quotas") == [
        {"entity": {"user": "ann", "client-id": None}, "limits": {"request_percentage": 12.5}}
    ]
    for tab in ("Quotas", "ACLs", "Users"):
        page.get_by_role("link", name=tab).click()
        submit(page, "Delete")
        expect(page.locator("tbody")).to_have_count(0)
        assert site.api(tab.lower()) == []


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
            ("4", "No queues yet"),
            ("5", "No open transactions"),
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
        producer = site.producer("young")
        producer.begin_transaction()
        site.write(producer, "t1", [b"x"])
        page.get_by_role("link", name="Transactions").click()
        expect(page.locator("main")).to_contain_text("does not count as stuck")
        expect(page.get_by_role("button", name="Abort")).to_have_count(0)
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


def test_the_age_of_the_last_backup_is_in_the_overview_and_the_metrics(site: Site, page: Page) -> None:
    page.goto(f"{site.url}/#/")
    expect(page.locator("main")).to_contain_text(re.compile(r"Last backup\s*None"))
    assert site.metric("sealog_backup_age_seconds") == math.inf
    began = time.time()
    assert site.cli("backup", "create").exit_code == 0
    expect(page.locator("main")).to_contain_text(re.compile(r"Last backup\s*\d.{0,12} ago"))
    assert 0 < site.metric("sealog_backup_age_seconds") <= time.time() - began
