"""Takes the console's screenshots from a real broker: `python -m tools.docgen.console_screenshot [DIRECTORY]`.

With a directory, every page is also saved there, for a review of the design.
"""

from __future__ import annotations

import json
import random
import sys
import tempfile
import time
from pathlib import Path

from tests.support.schema_registry import avro_record, record_schema, register, stub_registry
from tests.system.operations.browser import chromium_page
from tests.system.operations.site import Site, single_broker

IMAGES = Path(__file__).resolve().parents[2] / "docs" / "images"
PAGES = (
    "",
    "topics",
    "topics/payments?partition=2",
    "topics/orders/segments",
    "topics/orders",
    "topics/orders/settings",
    "security/users",
    "security/acls",
    "security/quotas",
    "groups",
    "groups/fraud-check",
)
ACTIVITY_S = 65
ORDER = record_schema(
    "Order",
    order="long",
    total="double",
    paid="boolean",
    items={"type": "array", "items": record_schema("Item", sku="string", count="int")},
)


def simulate_a_shop(site: Site, schema_id: int) -> None:
    """Run producers that commit and sometimes abort, beside one that has stopped inside a transaction."""
    chance = random.Random(7)
    for name, partitions in (("orders", 8), ("payments", 4), ("shipments", 2)):
        site.new_topic(partitions, name)
    topics = {
        "checkout-1": "orders",
        "checkout-2": "orders",
        "billing-1": "payments",
        "warehouse-sync": "shipments",
    }
    producers = {name: site.producer(name) for name in topics}
    stuck = site.producer("billing-2", timeout_ms=900_000)
    changes = [("split", {"at": [4]}), ("split", {"at": [2, 6]}), ("merge", {"first": 2, "last": 5})]
    site.commit_offset("fraud-check", "payments", 0, partition=2)
    stuck.begin_transaction()
    stuck_values = [b'{"order": 1000, "total": 18.5}']
    running: set[str] = set()
    started = time.monotonic()
    while (elapsed := time.monotonic() - started) < ACTIVITY_S:
        name = chance.choice(list(topics))
        producer = producers[name]
        if name not in running:
            producer.begin_transaction()
            for _ in range(chance.randint(5, 30)):
                value = {"order": chance.randint(1000, 9999), "total": chance.randint(100, 20_000) / 100}
                items = [
                    {"sku": sku, "count": chance.randint(1, 4)}
                    for sku in chance.sample(("tea", "mug", "pot"), 2)
                ]
                order = avro_record(schema_id, ORDER, value | {"paid": True, "items": items})
                data = order if topics[name] == "orders" else json.dumps(value)
                producer.produce(
                    topics[name], data, f"customer-{chance.randint(1, 99)}", headers={"source": name}
                )
            producer.flush()
        elif chance.random() < 0.12:
            producer.abort_transaction()
        else:
            producer.commit_transaction()
        running ^= {name}
        if stuck_values and elapsed > ACTIVITY_S / 3:
            site.write(stuck, "payments", [stuck_values.pop()], partition=2, key=b"customer-7")
        if changes and elapsed > ACTIVITY_S / (len(changes) + 1):
            operation, body = changes.pop(0)
            site.api(f"topics/orders/{operation}", body)
        time.sleep(0.2)
    for name in running:
        producers[name].commit_transaction()


def main() -> None:
    """Write the screenshots."""
    config = (
        'transaction_stuck_ms = 30000\nsecurity = {authorization = true, super_users = ["User:ANONYMOUS"]}'
    )
    with (
        tempfile.TemporaryDirectory() as directory,
        stub_registry() as registry,
        single_broker(Path(directory), f'{config}\nschema_registry.url = "{registry.url}"') as (site, _),
        chromium_page(device_scale_factor=1.5) as page,
    ):

        def visit(path: str) -> None:
            page.goto("about:blank")
            page.goto(f"{site.url}/#/{path}")
            page.wait_for_selector("h1")

        simulate_a_shop(site, register(registry.url, "orders-value", ORDER))
        visit("transactions")
        page.screenshot(path=IMAGES / "console.png")
        for line in (
            "group seek billing -t orders --to 20s --yes",
            "user set billing --password-stdin",
            "acl add --principal billing --topic orders --group billing --prefixed --consumer",
            "quota set --default-user --producer-byte-rate 10485760",
        ):
            assert site.cli(*line.split(), stdin="secret").exit_code == 0

        visit("topics/orders")
        page.get_by_label("Key").fill("customer-42")
        page.keyboard.press("Enter")
        page.get_by_text("Finished").wait_for()
        page.locator("tr.committed").first.click()
        page.screenshot(path=IMAGES / "console-search.png")

        visit("groups/billing")
        page.get_by_role("button", name="Reset offsets").click()
        page.get_by_label("Move to").select_option("shift")
        page.locator("[name=target]").fill("-25")
        page.wait_for_selector(".preview[aria-busy=false] table")
        page.screenshot(path=IMAGES / "console-reset.png")

        for number, path in enumerate(PAGES if len(sys.argv) > 1 else ()):
            page.emulate_media(color_scheme="dark" if number % 2 else "light")
            visit(path)
            page.screenshot(path=Path(sys.argv[1]) / f"{number}.png")


if __name__ == "__main__":
    main()
