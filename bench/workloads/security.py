"""What TLS, SASL and ACLs cost: the same load on a plain listener and on a secured listener of the same broker."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import ExitStack
from itertools import count, product
from pathlib import Path

from bench import throughput
from bench.load import JavaLoad
from bench.report import Result, Table, percentile
from bench.setting import KAFKA, SEALOG, Setting, alternate, ratio
from bench.systems.kafka import KafkaProcess
from bench.systems.server_process import ServerProcess, free_port
from broker.security.certificates import CertificateAuthority
from broker.security.credentials import Credential
from wire.acls import Operation, PatternType, Permission, ResourceType
from wire.apis import ApiKey
from wire.client import Connection
from wire.scram import ScramMechanism

USER = PASSWORD = "bench"
PARTITIONS = 4
TINY = {"megabytes": 1, "seconds": 0.3, "acls": 10, "rounds": 1}
QUICK = {"megabytes": 200, "seconds": 4.0, "acls": 1_000, "rounds": 1}
FULL = {"megabytes": 200, "seconds": 4.0, "acls": 1_000, "rounds": 3}
MEASURES = ("produce, MB/s", "consume, MB/s", "transactions/s, 16 producers")


def run(setting: Setting, *, megabytes: int, seconds: float, acls: int, rounds: int) -> Result:
    result = Result(
        "security",
        "The cost of TLS and ACLs",
        "Plain: a PLAINTEXT listener, as a super user, so no ACL is consulted. Secured: a SASL_SSL listener (TLS 1.3, "
        f"SASL PLAIN) as an ordinary user, with {acls:,} other ACLs in force. Records of 1 KB, {megabytes:,} MB per "
        f"run. Medians of {rounds} rounds after one that warms up. CPU: the broker's milliseconds per megabyte or per "
        "transaction.",
    )
    names = [name for name in setting.systems if name in (SEALOG, KAFKA)]
    numbers = count()
    with JavaLoad() as load, ExitStack() as stack:
        systems: dict[str, ServerProcess] = {}
        configs: dict[str, Mapping[str, str]] = {}
        for name in names:
            system, secured = _system(setting, name)
            systems[f"{name} plain"] = systems[f"{name} secured"] = stack.enter_context(system)
            configs |= {f"{name} plain": {}, f"{name} secured": secured}
            _create_acls(system, acls)

        def measure(case: str) -> list[tuple[float, float]]:
            setting.say(f"security: {case}")
            return _measure(load, systems[case], configs[case], f"bench-{next(numbers)}", megabytes, seconds)

        found = alternate(list(systems), rounds + 1, measure)

    def median(case: str, measure: int, part: int) -> float:
        return percentile([one[measure][part] for one in found[case][1:]], 50)

    table = Table(
        "", ["measure", "system", "plain", "secured", "secured / plain", "CPU, plain", "CPU, secured"]
    )
    for (number, title), name in product(enumerate(MEASURES), names):
        rates, cpu = (
            [median(f"{name} {how}", number, part) for how in ("plain", "secured")] for part in (0, 1)
        )
        table.rows.append([title, name, *rates, ratio(rates[1], rates[0]), *cpu])
    result.tables.append(table)
    return result


def _measure(
    load: JavaLoad,
    system: ServerProcess,
    config: Mapping[str, str],
    topic: str,
    megabytes: int,
    seconds: float,
) -> list[tuple[float, float]]:
    """The rate and the broker's processor time for each of `MEASURES`."""
    load.ask("topic", system, topic=topic, partitions=PARTITIONS)
    records = megabytes * 1_000_000 // 1024
    written = throughput.produce(load, system, topic, records=records, config=config)
    read = throughput.consume(load, system, topic, partitions=PARTITIONS, records=records, config=config)
    shape = {"topic": topic, "partitions": PARTITIONS, "width": PARTITIONS, "producers": 16}
    committed = load.ask("concurrent", system, **shape, seconds=seconds, warmup_s=seconds / 4, config=config)
    load.ask("delete", system, topic=topic)
    transactions = committed["per_second"] * seconds
    return [
        (written.megabytes_per_s, written.broker_cpu_ms),
        (read.megabytes_per_s, read.broker_cpu_ms),
        (committed["per_second"], ratio(committed.get("broker_cpu_ms", math.nan), transactions)),
    ]


def _system(setting: Setting, name: str) -> tuple[ServerProcess, dict[str, str]]:
    """A system with both listeners, not started, and the client settings for the secured one."""
    directory = setting.new_folder("certificates")
    directory.mkdir(parents=True)
    authority = CertificateAuthority.create()
    pair = authority.issue("CN=bench", ["127.0.0.1"])
    trusted, own = directory / "ca.pem", directory / "server.pem"
    trusted.write_text(authority.pem.certificate)
    own.write_text(pair.key + pair.certificate)
    address = f"127.0.0.1:{free_port()}"
    system = setting.system(name, settings=_sealog_settings(address, own))
    module = "org.apache.kafka.common.security.plain.PlainLoginModule required"
    if isinstance(system, KafkaProcess):
        listeners = f"PLAINTEXT://{system.address},SECURED://{address}"
        system.settings |= {
            "listeners": f"{listeners},CONTROLLER://127.0.0.1:{system.controller_port}",
            "advertised.listeners": listeners,
            "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SECURED:SASL_SSL",
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": str(own),
            "sasl.enabled.mechanisms": "PLAIN",
            "listener.name.secured.plain.sasl.jaas.config": f'{module} user_{USER}="{PASSWORD}";',
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS",
        }
    return system, {
        "bootstrap.servers": address,
        "security.protocol": "SASL_SSL",
        "sasl.mechanism": "PLAIN",
        "sasl.jaas.config": f'{module} username="{USER}" password="{PASSWORD}";',
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": str(trusted),
    }


def _sealog_settings(address: str, certificate: Path) -> dict[str, object]:
    credential = Credential.from_password(ScramMechanism.SHA_256, PASSWORD, b"a benchmark salt")
    return {
        "listeners.secured.listen": address,
        "listeners.secured.protocol": "SASL_SSL",
        "security.mechanisms": ["PLAIN"],
        "security.authorization": True,
        "security.super_users": ["User:ANONYMOUS"],
        "security.tls.cert_file": str(certificate),
        "security.tls.key_file": str(certificate),
        f"security.initial_users.{USER}": [credential.to_text()],
    }


def _create_acls(system: ServerProcess, others: int) -> None:
    rules = [(USER, ResourceType.TOPIC, "bench-", PatternType.PREFIXED)]
    rules += [(USER, ResourceType.TRANSACTIONAL_ID, "*", PatternType.LITERAL)]
    rules += [(f"user-{n}", ResourceType.TOPIC, f"topic-{n}", PatternType.PREFIXED) for n in range(others)]
    creations = [
        {
            "principal": f"User:{user}",
            "host": "*",
            "resource_type": resource_type,
            "resource_name": name,
            "resource_pattern_type": pattern,
            "operation": Operation.ALL,
            "permission_type": Permission.ALLOW,
        }
        for user, resource_type, name, pattern in rules
    ]
    with Connection("127.0.0.1", system.port) as connection:
        errors = {
            one.error_code.name for one in connection.call(ApiKey.CREATE_ACLS, 3, creations=creations).results
        }
    if errors != {"none"}:
        raise RuntimeError(f"{system} refused the ACLs: {errors}")
