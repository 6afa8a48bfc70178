"""How users, ACLs and quotas are kept in the metadata store.

    /security/user/<name>      the user's credentials as text; an empty list marks a deleted initial user
    /security/acl/<digest>     the fields of an `Acl`
    /security/quota/<digest>   [user, client id, {quota name: limit}]

Digests keep keys short whatever the names are, and make creating the same ACL twice a no-op.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator
from typing import Any, Final

from broker.config.security_config import SecurityConfig
from broker.security.credentials import UserCredentials, parse_credentials
from broker.security.quotas import QuotaEntity
from txn import keys
from txn.store import Delete, MetaStore, Put
from wire.acls import Acl

SECURITY: Final = keys.SECURITY
USERS: Final = keys.USERS
ACLS: Final = SECURITY + "acl/"
QUOTAS: Final = SECURITY + "quota/"


def _digest(fields: Iterable[object]) -> str:
    return hashlib.sha256(json.dumps(list(fields)).encode()).hexdigest()


def acl_key(acl: Acl) -> str:
    return ACLS + _digest(acl)


def put_acl(acl: Acl) -> Put:
    return Put(acl_key(acl), [field if isinstance(field, str) else int(field) for field in acl])


def acl_of(value: Any) -> Acl:
    return Acl.from_codes(*value)


def all_acls(store: MetaStore) -> Iterator[Acl]:
    return (acl_of(record.value) for _, record in store.scan(ACLS))


def put_quotas(entity: QuotaEntity, limits: dict[str, float]) -> Put | Delete:
    key = QUOTAS + _digest(entity)
    return Put(key, [*entity, limits]) if limits else Delete(key)


def quotas_of(value: Any) -> tuple[QuotaEntity, dict[str, float]]:
    user, client_id, limits = value
    return QuotaEntity(user, client_id), dict(limits)


def get_quotas(store: MetaStore, entity: QuotaEntity) -> dict[str, float]:
    record = store.get(QUOTAS + _digest(entity))
    return quotas_of(record.value)[1] if record is not None else {}


def all_quotas(store: MetaStore) -> Iterator[tuple[QuotaEntity, dict[str, float]]]:
    return (quotas_of(record.value) for _, record in store.scan(QUOTAS))


def put_user(name: str, credentials: UserCredentials, config: SecurityConfig) -> Put | Delete:
    if not credentials and name not in config.initial_users:
        return Delete(USERS + name)
    return Put(USERS + name, [credential.to_text() for credential in credentials.values()])


def get_user(store: MetaStore, name: str, config: SecurityConfig) -> UserCredentials:
    """The user's credentials; none if there is no such user. A record overrides the configuration."""
    record = store.get(USERS + name)
    return parse_credentials(record.value if record is not None else config.initial_users.get(name, ()))


def user_names(store: MetaStore, config: SecurityConfig) -> list[str]:
    """The names of all users that have credentials, sorted."""
    recorded = {key.removeprefix(USERS): bool(record.value) for key, record in store.scan(USERS)}
    initial = {name: bool(credentials) for name, credentials in config.initial_users.items()}
    return sorted(name for name, exists in (initial | recorded).items() if exists)
