"""Takes docs/images/console.png from a real broker: `python -m tools.docgen.console_screenshot [DIRECTORY]`.

With a directory, every page is also saved there, for a review of the design.
"""

from __future__ import annotations

import json
import random
import sys
import tempfile
import time
from pathlib import Path

from tests.system.operations.browser import chromium_page
from tests.system.operations.site import Site, single_broker

IMAGE = Path(__file__).resolve().parents[2] / "docs" / "images" / "console.png"
PAGES = (
    "",
    "topics",
    "topics/payments?partition=2",
    "topics/orders/segments",
    "groups",
    "groups/fraud-check",
)
ACTIVITY_S = 65


def simulate_a_shop(site: Site) -> None:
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
                producer.produce(topics[name], json.dumps(value), f"customer-{chance.randint(1, 99)}")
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
    with (
        tempfile.TemporaryDirectory() as directory,
        single_broker(Path(directory), "transaction_stuck_ms = 30000") as (site, _),
        chromium_page(device_scale_factor=1.5) as page,
    ):
        simulate_a_shop(site)
        targets = {"transactions": IMAGE}
        if len(sys.argv) > 1:
            targets |= {path: Path(sys.argv[1]) / f"{number}.png" for number, path in enumerate(PAGES)}
        for number, (path, image) in enumerate(targets.items()):
            page.emulate_media(color_scheme="dark" if number % 2 else "light")
            page.goto("about:blank")
            page.goto(f"{site.url}/#/{path}")
            page.wait_for_selector("h1")
            page.screenshot(path=image)


if __name__ == "__main__":
    main()
