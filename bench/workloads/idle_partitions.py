"""What a consumer's idle partitions cost the broker, which fetch sessions (KIP-227) should make negligible."""

from __future__ import annotations

from bench.report import Result, Table, Target, percentile
from bench.setting import KAFKA_FLUSH, KAFKA_TUNED, SEALOG, Setting, alternate, ratio

TINY = {"partitions": 20, "seconds": 0.2, "rounds": 1}
QUICK = {"partitions": 2_000, "seconds": 1.5, "rounds": 2}
FULL = {"partitions": 2_000, "seconds": 3.0, "rounds": 3}

TOPIC = "mostly-idle"
ACTIVE = 10
RECORDS = 100


def run(setting: Setting, *, partitions: int, seconds: float, rounds: int) -> Result:
    result = Result(
        "idle-partitions",
        "A consumer of mostly idle partitions",
        f"A Java consumer gets one 1 KB batch from each of {ACTIVE} partitions per fetch. It is assigned either those "
        f"alone, or {partitions:,} partitions of which the others are empty. CPU is the broker's time per fetch, in "
        "milliseconds.",
    )
    table = Table("", ["system", "partitions", "fetches/s", "records per fetch", "CPU"])
    load = setting.client()
    for name, system in setting.without(KAFKA_TUNED).without(KAFKA_FLUSH).warm().items():
        setting.say(f"idle partitions: {name}")
        load.ask("topic", system, topic=TOPIC, partitions=partitions)
        load.ask("turns", system, topic=TOPIC, partitions=ACTIVE, modes=["plain"], warmup=0, turns=RECORDS)
        shape = {"topic": TOPIC, "records": RECORDS, "seconds": seconds, "warmup_s": seconds / 3}
        found = alternate(
            [str(ACTIVE), str(partitions)],
            rounds,
            lambda count: load.ask("idle_partitions", system, partitions=int(count), **shape),  # noqa: B023
        )
        cpu = []
        for count, answers in found.items():
            fetches, records = (sum(one[what] for one in answers) for what in ("fetches", "records"))
            cpu.append(percentile([ratio(one["broker_cpu_ms"], one["fetches"]) for one in answers], 50))
            table.rows.append(
                [name, int(count), fetches / seconds / rounds, ratio(records, fetches), cpu[-1]]
            )
        if name == SEALOG:
            text = f"Consumer of {partitions:,} partitions, {ACTIVE} active: CPU per fetch against {ACTIVE} partitions"
            result.targets.append(Target.ratio(text, cpu[1], cpu[0], "ms", at_most=2))
    result.tables.append(table)
    return result
