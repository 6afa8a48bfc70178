"""A client's TLS and SASL settings, under the property names of the Java client and of librdkafka."""

from __future__ import annotations

import re
import ssl
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

PROTOCOLS: Final = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
MECHANISMS: Final = ("SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN", "OAUTHBEARER")

_JAAS_OPTION: Final = re.compile(r"""(\w+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|'((?:[^'\\]|\\.)*)'|([^\s;]+))""")


class AuthenticationError(Exception):
    """The broker refused the client's credentials, or the client refused the broker's. Retrying does not help."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientSecurity:
    """How a client connects. Instances can be pickled, and their `repr` shows no secret."""

    protocol: str = "PLAINTEXT"
    mechanism: str = ""
    username: str = ""
    password: str = field(default="", repr=False)
    token_url: str = ""
    """For OAUTHBEARER: a `file:` URL that holds the token, or the token endpoint of an identity provider."""
    oauth_client_id: str = ""
    oauth_client_secret: str = field(default="", repr=False)
    oauth_scope: str = ""
    ca_file: str = ""
    ca_pem: str = field(default="", repr=False)
    """Without `ca_file` and `ca_pem`, the system's certificate authorities are trusted."""
    cert_file: str = ""
    key_file: str = ""
    cert_and_key_pem: str = field(default="", repr=False)
    key_password: str = field(default="", repr=False)
    check_hostname: bool = True

    @classmethod
    def from_properties(cls, properties: Mapping[str, str]) -> ClientSecurity:
        """Pick the security settings out of Kafka client properties; other properties are ignored.

        Raises:
            ValueError: A setting is missing or not supported. The message names it.
        """

        def get(*names: str) -> str:
            return next((properties[name] for name in names if name in properties), "")

        for store in ("ssl.truststore", "ssl.keystore"):
            if get(f"{store}.location") and get(f"{store}.type").upper() != "PEM":
                raise ValueError(f"{store}.location must be a PEM file, with {store}.type=PEM")
        jaas = _jaas_options(get("sasl.jaas.config"))
        oauth = "sasl.oauthbearer."
        inline = [
            get("ssl.certificate.pem", "ssl.keystore.certificate.chain"),
            get("ssl.key.pem", "ssl.keystore.key"),
        ]
        identification = properties.get("ssl.endpoint.identification.algorithm", "https")
        return cls(
            protocol=get("security.protocol").upper() or "PLAINTEXT",
            mechanism=get("sasl.mechanism", "sasl.mechanisms").upper(),
            username=get("sasl.username") or jaas.get("username", ""),
            password=get("sasl.password") or jaas.get("password", ""),
            token_url=get(oauth + "token.endpoint.url"),
            oauth_client_id=get(oauth + "client.id", oauth + "client.credentials.client.id")
            or jaas.get("clientId", ""),
            oauth_client_secret=get(oauth + "client.secret", oauth + "client.credentials.client.secret")
            or jaas.get("clientSecret", ""),
            oauth_scope=get(oauth + "scope") or jaas.get("scope", ""),
            ca_file=get("ssl.ca.location", "ssl.truststore.location"),
            ca_pem=get("ssl.ca.pem", "ssl.truststore.certificates"),
            cert_file=get("ssl.certificate.location", "ssl.keystore.location"),
            key_file=get("ssl.key.location"),
            cert_and_key_pem="\n".join(inline).strip(),
            key_password=get("ssl.key.password"),
            check_hostname=identification.lower() not in ("", "none"),
        )

    def __post_init__(self) -> None:
        if self.protocol not in PROTOCOLS:
            raise ValueError(f"security.protocol is {self.protocol!r}; use one of {', '.join(PROTOCOLS)}")
        if not self.uses_sasl:
            return
        if self.mechanism not in MECHANISMS:
            raise ValueError(f"sasl.mechanism is {self.mechanism!r}; use one of {', '.join(MECHANISMS)}")
        if self.mechanism == "OAUTHBEARER":
            if not self.token_url.startswith(("file:", "https:", "http:")):
                raise ValueError("OAUTHBEARER needs sasl.oauthbearer.token.endpoint.url (https: or file:)")
        elif not (self.username and self.password):
            raise ValueError(f"{self.mechanism} needs sasl.username and sasl.password, or sasl.jaas.config")

    @property
    def uses_tls(self) -> bool:
        return self.protocol.endswith("SSL")

    @property
    def uses_sasl(self) -> bool:
        return self.protocol.startswith("SASL")

    def tls_context(self) -> ssl.SSLContext:
        """A context that verifies the broker. The files are read on each call, so renewed ones are picked up.

        Raises:
            AuthenticationError: A certificate or key cannot be loaded.
        """
        try:
            context = ssl.create_default_context(cafile=self.ca_file or None, cadata=self.ca_pem or None)
            context.check_hostname = self.check_hostname
            if self.cert_file:
                context.load_cert_chain(self.cert_file, self.key_file or None, self.key_password)
            elif self.cert_and_key_pem:
                # The ssl module loads keys from files only. Only this user can enter the directory.
                with tempfile.TemporaryDirectory() as directory:
                    path = Path(directory, "client.pem")
                    path.write_text(self.cert_and_key_pem, encoding="ascii")
                    context.load_cert_chain(path, password=self.key_password)
        except (OSError, ValueError) as error:
            files = ", ".join(name for name in (self.ca_file, self.cert_file, self.key_file) if name)
            raise AuthenticationError(f"cannot load the TLS settings ({files or 'PEM'}): {error}") from error
        return context


PLAINTEXT: Final = ClientSecurity()


def _jaas_options(config: str) -> dict[str, str]:
    return {
        name: re.sub(r"\\(.)", r"\1", double or single) or bare
        for name, double, single, bare in _JAAS_OPTION.findall(config)
    }
