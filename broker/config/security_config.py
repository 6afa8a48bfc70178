"""The `[security]` and `[listeners.NAME]` tables of the configuration. See docs/operations/security.md."""

from __future__ import annotations

import re
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta, Struct

SecurityProtocol = Literal["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"]
Mechanism = Literal["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN", "OAUTHBEARER"]
Mechanisms = Annotated[tuple[Mechanism, ...], Meta(min_length=1)]
ClientAuth = Literal["none", "requested", "required"]
QuotaName = Literal["producer_byte_rate", "consumer_byte_rate", "request_percentage"]
_Positive = Annotated[int, Meta(ge=1)]
_NotNegative = Annotated[int, Meta(ge=0)]
_Text = Annotated[str, Meta(min_length=1)]

HIDDEN: Final = "(hidden)"
_URL_CREDENTIALS: Final = re.compile(r"(?<=://)[^/]*(?=@)|(?<=\?).+")


def without_credentials(url: str) -> str:
    """Return a URL for display, with its user, password and query replaced by `HIDDEN`."""
    return _URL_CREDENTIALS.sub(HIDDEN, url)


class TlsConfig(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """PEM files. The broker loads them again when one changes."""

    cert_file: _Text
    """The certificate, followed by any intermediate certificates."""
    key_file: _Text
    """The certificate's private key."""
    key_password_file: str = ""
    """A file with the password of an encrypted key."""
    ca_file: str = ""
    """The certificate authorities that the other side's certificate must chain to."""
    min_version: Literal["TLSv1.2", "TLSv1.3"] = "TLSv1.2"
    """The oldest TLS version that is accepted."""


class OAuthConfig(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """How OAUTHBEARER tokens are verified."""

    jwks_url: _Text
    """The identity provider's key set: an `https:` or `file:` URL, or `http:` on the loopback address."""
    issuer: _Text
    """The required value of a token's `iss` claim."""
    audience: _Text
    """The value that a token's `aud` claim must contain."""
    principal_claim: _Text = "sub"
    """The claim that holds the user name."""
    clock_skew_ms: _NotNegative = 30_000
    """The tolerance when a token's validity period is checked."""
    jwks_refresh_ms: _Positive = 300_000
    """How often the key set is fetched again."""
    ca_file: str = ""
    """The certificate authorities for `jwks_url`. Empty: those of the system."""


class ListenerConfig(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """An additional listener. Settings that are left out come from `[security]`."""

    listen: str
    """HOST:PORT to listen on."""
    protocol: SecurityProtocol
    """The listener's security protocol."""
    advertised: str | None = None
    """HOST:PORT that clients of this listener are sent to. Default: the listening address."""
    mechanisms: Mechanisms | None = None
    """Overrides `security.mechanisms`."""
    client_auth: ClientAuth | None = None
    """Overrides `security.client_auth`."""
    tls: TlsConfig | None = None
    """Overrides `security.tls`."""


class SecurityConfig(Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """Authentication, authorization and auditing. The defaults turn all three off."""

    protocol: SecurityProtocol = "PLAINTEXT"
    """The protocol of the default listener, whose address is `listen`."""
    mechanisms: Mechanisms = ("SCRAM-SHA-512", "SCRAM-SHA-256")
    """The SASL mechanisms that clients may use."""
    client_auth: ClientAuth = "none"
    """Whether TLS clients present a certificate."""
    principal_mapping_rules: tuple[str, ...] = ("DEFAULT",)
    """Turn a certificate's subject into a user name, like Kafka's `ssl.principal.mapping.rules`."""
    tls: TlsConfig | None = None
    """The certificate shown to clients."""
    peer_tls: TlsConfig | None = None
    """Mutual TLS between the nodes of a cluster."""
    oauth: OAuthConfig | None = None
    """How OAUTHBEARER tokens are verified."""
    authorization: bool = False
    """Enforce ACLs. What no ACL allows is denied."""
    super_users: tuple[Annotated[str, Meta(pattern=r"^[^:]+:.+")], ...] = ()
    """Principals, such as `User:admin`, that ACLs do not apply to."""
    initial_users: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    """Salted credentials from `sealog user hash`. They apply until the user is changed or deleted through the API."""
    default_quotas: dict[QuotaName, Annotated[float, Meta(gt=0)]] = msgspec.field(default_factory=dict)
    """Each user's `producer_byte_rate`, `consumer_byte_rate` and `request_percentage` where no stored quota applies.
    Super users are exempt."""
    authentication_timeout_ms: _Positive = 10_000
    """A connection is closed if it has not finished the TLS handshake and the login in this time."""
    failed_login_delay_ms: _NotNegative = 100
    """The delay before a failed login is answered. It grows with repeated failures from one address."""
    max_session_ms: _NotNegative = 0
    """SASL clients must authenticate again after this time (Kafka's `connections.max.reauth.ms`). 0: never."""
    audit_log: str = ""
    """The audit log's file. Empty: standard error if any security feature is on, otherwise no audit log."""
    audit_log_bytes: _Positive = 100 << 20
    """The size at which the audit log is rotated."""
    audit_log_files: _Positive = 10
    """How many rotated audit logs are kept."""
    audit_bytes_per_s: _Positive = 1_024
    """How fast one principal may fill the audit log with each kind of event. Four hours' worth may be used at once."""
