"""Commit latency over a delayed link, which should be one round trip plus one flush."""

from __future__ import annotations

import contextlib
import time
from contextlib import ExitStack
from itertools import product

from bench.load import JavaLoad
from bench.proxy import delayed_link
from bench.raw import RawConnection
from bench.report import Result, Table, Target, percentile
from bench.setting import KAFKA_TUNED, SEALOG, Setting
from bench.systems.server_process import free_port
from bench.workloads.latency import DELAY_MS
from bench.workloads.turns import COMMIT, PLAIN, TXN, measure, warm_up
from wire.apis import ApiKey

PINGS = 100
MODES = (PLAIN, TXN, COMMIT)

TINY = {"rtts_ms": (1.0,), "widths": (1,), "seconds": 0.02, "warmup_s": 0.1, "rounds": 1}
QUICK = {"rtts_ms": (1.0, 5.0), "widths": (1, 10), "seconds": 0.5, "warmup_s": 4.0, "rounds": 1}
FULL = {"rtts_ms": (1.0, 5.0), "widths": (1, 10), "seconds": 0.5, "warmup_s": 8.0, "rounds": 3}


def run(
    setting: Setting,
    *,
    rtts_ms: tuple[float, ...],
    widths: tuple[int, ...],
    seconds: float,
    warmup_s: float,
    rounds: int,
) -> Result:
    result = Result(
        "link",
        "With network delay",
        "The client reaches the broker through a proxy that delays each direction by half the round trip time. "
        f"Every flush is delayed by {DELAY_MS:g} ms. Milliseconds, p50. "
        "Commit alone: the commit call, after all of the transaction's records are acknowledged. Smallest request: "
        "sequential FindCoordinator requests, which show the link's actual round-trip time.",
    )
    columns = [
        "system",
        "RTT",
        "partitions",
        "plain",
        "transaction",
        "commit alone",
        "commit p99",
        "commit spread",
    ]
    table = Table("", [*columns, "smallest request"])
    names = setting.without(KAFKA_TUNED).systems
    for rtt_ms in rtts_ms:
        setting.say(f"link: RTT {rtt_ms:g} ms")
        with JavaLoad() as load, ExitStack() as stack:
            addresses = {name: _behind_link(setting, stack, name, rtt_ms) for name in names}
            warm_up(load, addresses, warmup_s)
            found = measure(load, addresses, list(product(widths, MODES)), seconds=seconds, rounds=rounds)
            smallest = {name: _smallest_request_ms(address) for name, address in addresses.items()}
        for width, name in product(widths, names):
            plain, txn, commit = (found[name, width, mode] for mode in MODES)
            times = (plain.p50, txn.p50, commit.p50, commit.p99, commit.spread)
            table.rows.append([name, rtt_ms, width, *times, smallest[name]])
            if name == SEALOG:
                text = f"RTT {rtt_ms:g} ms, {width} partitions: commit"
                result.targets += [
                    Target(
                        f"{text} / (configured RTT + flush delay)",
                        commit.p50 / (rtt_ms + DELAY_MS),
                        1.25,
                        False,
                    ),
                    Target(
                        f"{text} / a plain write (one RTT and one flush)", commit.p50 / plain.p50, 1.25, False
                    ),
                ]
    result.tables.append(table)
    return result


def _smallest_request_ms(address: str) -> float:
    times = []
    with contextlib.closing(RawConnection(address)) as connection:
        for _ in range(PINGS):
            began = time.perf_counter()
            connection.call(ApiKey.FIND_COORDINATOR, "find_coordinator", 3, key="link", key_type=1)
            times.append(1000 * (time.perf_counter() - began))
    # Skip the first requests, which include one-time initialization.
    return percentile(times[PINGS // 10 :], 50)


def _behind_link(setting: Setting, stack: ExitStack, name: str, rtt_ms: float) -> str:
    """Start a system behind a delaying proxy that it advertises to clients, and return the proxy's address."""
    port = free_port()
    address = f"127.0.0.1:{port}"
    system = setting.system(
        name,
        flush_delay_ms=DELAY_MS,
        settings={"advertised_listener": address},
        kafka_settings={"advertised.listeners": f"PLAINTEXT://{address}"},
    )
    stack.enter_context(system)
    return stack.enter_context(delayed_link(system.address, port, rtt_ms))
