"""The SASL, ACL, credential and quota APIs on a listener without security. tests/system/security has the rest."""

from tests.support.secure import acl, creations, upsertions
from tests.system.compare.cases import case, served
from tests.system.compare.side import Side


@case(served("sasl_authenticate"))
def sasl_without_a_sasl_listener(side: Side, version: int) -> None:
    side.call("sasl_handshake", min(version, 1), mechanism="PLAIN")
    side.call("sasl_authenticate", version, auth_bytes=b"\0alice\0password")


@case(served("create_acls"))
def acls_without_an_authorizer(side: Side, version: int) -> None:
    selection = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}
    side.call("create_acls", version, creations=creations([acl("alice", "read topic orders")]))
    side.call("describe_acls", version, **selection)
    side.call("delete_acls", version, filters=[selection])


@case()
def scram_credentials(side: Side, version: int) -> None:
    user = side.name("user")
    credential = upsertions(user, "password")[0]
    deletion = {"name": user, "mechanism": credential["mechanism"]}
    alter, describe = "alter_user_scram_credentials", "describe_user_scram_credentials"
    side.call(describe, version, users=[{"name": user}])
    side.call(alter, version, deletions=[deletion])
    for change in ({"iterations": 1}, {"iterations": 1 << 20}, {"mechanism": 9}, {"name": ""}, {}):
        side.call(alter, version, upsertions=[credential | change])
    side.until(lambda answer: answer.results[0].credential_infos, describe, version, users=[{"name": user}])
    side.call(describe, version, users=[{"name": user}] * 2)
    side.call(alter, version, deletions=[deletion])


@case(served("alter_client_quotas"))
def client_quotas(side: Side, version: int) -> None:
    user = {"entity_type": "user", "entity_name": side.name("user")}
    any_client = {"entity_type": "client-id", "entity_name": None}
    for entity, key, value in (
        ([], "producer_byte_rate", 1000.0),
        ([{"entity_type": "planet", "entity_name": "mars"}], "producer_byte_rate", 1000.0),
        ([user], "nonsense", 1000.0),
        ([user], "producer_byte_rate", -1.0),
        ([user], "producer_byte_rate", 1000.5),
        ([user], "producer_byte_rate", 1000.0),
        ([user, any_client], "request_percentage", 12.5),
    ):
        ops = [{"key": key, "value": value, "remove": False}]
        side.call(
            "alter_client_quotas", version, entries=[{"entity": entity, "ops": ops}], validate_only=False
        )
    exact = {"entity_type": "user", "match_type": 0, "match": user["entity_name"]}
    default = {"entity_type": "client-id", "match_type": 1, "match": None}
    for components in ([exact, default], [exact]):
        side.until(
            lambda answer: answer.entries,
            "describe_client_quotas",
            version,
            components=components,
            strict=True,
        )
    side.call("describe_client_quotas", version, components=[exact, exact], strict=False)
