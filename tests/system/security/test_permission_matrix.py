"""Every API against single permissions, compared with Apache Kafka's StandardAuthorizer, error code by error code."""

import pytest

from tests.support.broker_process import free_port
from tests.support.jvm.kafka_process import KafkaProcess
from tests.support.raw.every_request import TOPICS, error_codes, every_request
from tests.support.secure import acl, creations
from tests.system.security.flows import wait_for
from tests.system.security.secure_broker import PASSWORD, SecureBroker
from wire.apis import ApiKey
from wire.client import ClientSecurity, Connection

OPERATIONS = {
    "topic own-...": "describe read write create alter describe_configs alter_configs delete",
    "group own-...": "describe read delete describe_configs alter_configs",
    "transactional_id own-...": "describe write",
    "cluster": "describe create alter describe_configs alter_configs idempotent_write cluster_action delete",
}
GRANTS = [
    [],
    *(
        [f"{operation} {resource}"]
        for resource, operations in OPERATIONS.items()
        for operation in operations.split()
    ),
    ["read group own-...", "read topic own-..."],
    ["describe group own-...", "describe topic own-..."],
    ["delete group own-...", "read topic own-..."],
    ["write transactional_id own-...", "write topic own-..."],
    ["write transactional_id own-...", "read group own-..."],
    ["write transactional_id own-...", "read group own-...", "read topic own-..."],
    ["read topic *", "describe_configs topic *", "deny all topic other-..."],
    ["write topic own-topic", "deny write topic own-..."],
]
USERS = {f"user{number}": rules for number, rules in enumerate(GRANTS)}
STARTING = {
    "coordinator_not_available",
    "coordinator_load_in_progress",
    "not_coordinator",
    "not_leader_or_follower",
}


def connect(port, user):
    security = ClientSecurity(protocol="SASL_PLAINTEXT", mechanism="PLAIN", username=user, password=PASSWORD)
    return Connection("127.0.0.1", port, security=security)


def transcript(port, all_versions):
    """The error codes that each user gets for each request. The super user is `root`."""
    with connect(port, "root") as root:
        acls = creations(acl(user, rule) for user, rules in USERS.items() for rule in rules)
        assert not any(one.error_code for one in root.call(ApiKey.CREATE_ACLS, 3, creations=acls).results)
        topics = [{"name": name, "num_partitions": 1, "replication_factor": 1} for name in TOPICS]
        ids = {
            one.name: one.topic_id
            for one in root.call(ApiKey.CREATE_TOPICS, 7, topics=topics, timeout=60_000).topics
        }
        for kind in (0, 1):
            wait_for(
                lambda kind=kind: not root.call(ApiKey.FIND_COORDINATOR, 3, key="k", key_type=kind).error_code
            )
    found = {}
    for user, rules in USERS.items():
        with connect(port, user) as connection:
            for request in every_request(ids, all_versions=all_versions):
                found[", ".join(rules), request.key.name, request.version] = settled_codes(
                    connection, request, ids
                )
    return found


def settled_codes(connection, request, ids):
    def attempt():
        response = connection.call(request.key, request.version, **request.fields)
        codes = error_codes(response, ids)
        if request.key == ApiKey.METADATA and request.version >= 8:
            codes |= {
                f"{one.name}:operations": one.topic_authorized_operations
                for one in response.topics
                if not one.error_code
            }
        return not STARTING.intersection(codes.values()) and [codes]

    return wait_for(attempt)[0]


@pytest.mark.parametrize("all_versions", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_refusals_are_those_of_kafka(tmp_path, all_versions):
    port = free_port()
    listener = f'[listeners.sasl]\nlisten = "127.0.0.1:{port}"\nprotocol = "SASL_PLAINTEXT"\n'
    broker = SecureBroker(tmp_path, tables=listener)
    config = tmp_path / "node.toml"
    config.write_text(
        "auto_create_topics = false\n"
        + config.read_text().replace('"User:admin"', '"User:admin", "User:root"')
    )
    with broker:
        for user in ("root", *USERS):
            broker.add_user(user)
        ours = transcript(port, all_versions)

    kafka = KafkaProcess(tmp_path / "kafka")
    kafka.start_timeout_s = 180.0
    listeners = f"PLAINTEXT://{kafka.address},SASL://127.0.0.1:{port}"
    users = " ".join(f'user_{user}="{PASSWORD}"' for user in ("root", *USERS))
    module = "org.apache.kafka.common.security.plain.PlainLoginModule"
    kafka.settings |= {
        "listeners": f"{listeners},CONTROLLER://127.0.0.1:{kafka.controller_port}",
        "advertised.listeners": listeners,
        "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL:SASL_PLAINTEXT",
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.sasl.plain.sasl.jaas.config": f"{module} required {users};",
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS;User:root",
        "unstable.api.versions.enable": "true",
    }
    with kafka:
        theirs = transcript(port, all_versions)

    differences = [
        f"{case}: {path}: sealog {ours[case].get(path)}, Kafka {theirs[case].get(path)}"
        for case in ours
        for path in sorted(ours[case].keys() | theirs[case].keys())
        if ours[case].get(path) != theirs[case].get(path)
    ]
    assert not differences, "\n".join(differences)
