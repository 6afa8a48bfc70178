"""Security for tests: ACLs, users and tokens, for simulated nodes and for real processes."""

import json
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import jwt
from click.testing import CliRunner
from cryptography.hazmat.primitives.asymmetric import rsa

from broker.cli.main import main
from wire.acls import Acl, Operation, PatternType, Permission, ResourceType
from wire.scram import ScramMechanism

ISSUER, AUDIENCE = "https://issuer.example", "sealog"


def acl(principal: str, rule: str, *, host: str = "*") -> Acl:
    """An ACL from words: "[deny] OPERATION RESOURCE_TYPE [NAME]". A name that ends in `...` is a prefix."""
    words = rule.split()
    permission = Permission.DENY if words[0] == "deny" else Permission.ALLOW
    operation, resource_type, name = [*words[permission is Permission.DENY :], "kafka-cluster"][:3]
    return Acl(
        ResourceType[resource_type.upper()],
        name.removesuffix("..."),
        PatternType.PREFIXED if name.endswith("...") else PatternType.LITERAL,
        f"User:{principal}",
        host,
        Operation[operation.upper()],
        permission,
    )


def creations(acls: Iterable[Acl]) -> list[dict[str, Any]]:
    """The field `creations` of CreateAcls."""
    names = [
        "resource_type",
        "resource_name",
        "resource_pattern_type",
        "principal",
        "host",
        "operation",
        "permission_type",
    ]
    return [dict(zip(names, one, strict=True)) for one in acls]


def upsertions(user: str, password: str) -> list[dict[str, Any]]:
    """The field `upsertions` of AlterUserScramCredentials."""
    salt = b"a salt for tests"
    return [
        {
            "name": user,
            "mechanism": mechanism.value,
            "iterations": 4096,
            "salt": salt,
            "salted_password": mechanism.salted_password(password, salt, 4096),
        }
        for mechanism in ScramMechanism
    ]


def sealog(*arguments: object, stdin: str | None = None, fails: bool = False) -> str:
    """Run the `sealog` command in this process, and return its output."""
    result = CliRunner().invoke(main, [str(one) for one in arguments], input=stdin, catch_exceptions=False)
    assert (result.exit_code != 0) is fails, result.output
    return result.output


class IdentityProvider:
    """Signs tokens, and publishes its key set in a file."""

    def __init__(self, directory: Path, key_id: str = "first") -> None:
        self.key = rsa.generate_private_key(65537, 2048)
        self.key_id = key_id
        self.jwks = directory / "jwks.json"
        public = jwt.algorithms.RSAAlgorithm.to_jwk(self.key.public_key(), as_dict=True)
        self.jwks.write_text(json.dumps({"keys": [public | {"kid": key_id, "alg": "RS256", "use": "sig"}]}))

    def claims(self, user: str, **changes: Any) -> dict[str, Any]:
        """A claim that is changed to None is left out."""
        now = int(time.time())
        claims = {"sub": user, "iss": ISSUER, "aud": AUDIENCE, "iat": now, "exp": now + 3600} | changes
        return {name: value for name, value in claims.items() if value is not None}

    def token(self, user: str, **changes: Any) -> str:
        return jwt.encode(self.claims(user, **changes), self.key, "RS256", {"kid": self.key_id})

    @property
    def toml(self) -> str:
        return f'[security.oauth]\njwks_url = "{self.jwks.as_uri()}"\nissuer = "{ISSUER}"\naudience = "{AUDIENCE}"\n'
