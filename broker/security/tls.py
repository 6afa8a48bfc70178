"""TLS contexts that follow their certificate files, and the principal of a client certificate."""

from __future__ import annotations

import logging
import re
import ssl
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Final

from broker.config.security_config import ClientAuth, TlsConfig

log = logging.getLogger("sealog")

RELOAD_CHECK_MS: Final = 1_000
_VERIFY_MODES: Final = {
    "none": ssl.CERT_NONE,
    "requested": ssl.CERT_OPTIONAL,
    "required": ssl.CERT_REQUIRED,
}
_ESCAPED: Final = re.compile(r'[,=+<>#;"\\]|\A[ \r]+|[ \r]+\Z')
_RULE: Final = re.compile(r"RULE:((?:\\.|[^\\/])*)/((?:\\.|[^\\/])*)/([LU]?)")


class TlsContext:
    """An `ssl.SSLContext` that is rebuilt when its files change. Open connections keep the old certificate.

    Args:
        client_auth: What a server asks of its clients. None makes a client context, which verifies the server.

    Raises:
        ValueError: The files cannot be loaded.
    """

    def __init__(
        self, config: TlsConfig, monotonic_ms: Callable[[], int], *, client_auth: ClientAuth | None
    ) -> None:
        self._config = config
        self._client_auth = client_auth
        self._monotonic_ms = monotonic_ms
        self._checked_ms = monotonic_ms()
        self._versions = self._file_versions()
        self._context = self._load()

    def current(self) -> ssl.SSLContext:
        """The context for a new connection. If changed files cannot be loaded, the last good context stays."""
        now_ms = self._monotonic_ms()
        if now_ms - self._checked_ms >= RELOAD_CHECK_MS:
            self._checked_ms = now_ms
            versions = self._file_versions()
            if versions != self._versions:
                self._versions = versions
                try:
                    self._context = self._load()
                except ValueError as error:
                    log.error("keeping the previous certificate: %s", error)
                else:
                    log.info("reloaded the certificate %s", self._config.cert_file)
        return self._context

    def _file_versions(self) -> list[tuple[int, int, int] | None]:
        config = self._config
        versions: list[tuple[int, int, int] | None] = []
        for name in filter(
            None, (config.cert_file, config.key_file, config.key_password_file, config.ca_file)
        ):
            try:
                status = Path(name).stat()
                versions.append((status.st_ino, status.st_mtime_ns, status.st_size))
            except OSError:
                versions.append(None)
        return versions

    def _load(self) -> ssl.SSLContext:
        config = self._config
        if self._client_auth is None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        else:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.verify_mode = _VERIFY_MODES[self._client_auth]
            context.num_tickets = 0
        context.minimum_version = ssl.TLSVersion[config.min_version.replace(".", "_")]
        # A resumed session would skip the check of a certificate that has expired since.
        context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION
        context.set_ciphers("ECDHE+AESGCM:ECDHE+CHACHA20")
        try:
            # Always pass a password: without one, OpenSSL would prompt on the terminal for an encrypted key.
            password = (
                Path(config.key_password_file).read_bytes().strip() if config.key_password_file else b""
            )
            context.load_cert_chain(config.cert_file, config.key_file, password)
        except OSError as error:
            raise ValueError(
                f"cannot load {config.cert_file} with the key {config.key_file}: {error}"
            ) from error
        try:
            if config.ca_file:
                context.load_verify_locations(config.ca_file)
        except OSError as error:
            raise ValueError(f"cannot load {config.ca_file}: {error}") from error
        return context


class PrincipalMapper:
    """Turns a certificate's subject into a user name by rules in the syntax of KIP-371.

    A rule is `DEFAULT` (the whole subject) or `RULE:pattern/replacement/`, optionally followed by `L` or `U` to change
    the case. The first rule whose pattern matches the whole subject applies.

    Raises:
        ValueError: A rule is malformed.
    """

    def __init__(self, rules: Iterable[str]) -> None:
        self._rules = [_parse_rule(rule) for rule in rules]

    def user_of_subject(self, subject: str) -> str | None:
        """The user name for a subject in RFC 4514 form, or None if no rule matches."""
        for pattern, template, case in self._rules:
            match = pattern.fullmatch(subject)
            if match is not None:
                name = match.expand(template)
                return name.lower() if case == "L" else name.upper() if case == "U" else name
        return None

    @staticmethod
    def subject_of(certificate_der: bytes) -> str:
        """Return the subject as Java's `X500Principal.getName` spells it, so that Kafka's ACLs carry over.

        Raises:
            ValueError: The certificate cannot be parsed.
        """
        from cryptography import x509  # Slow to import, and only mutual TLS needs it.

        def spelled(attribute: x509.NameAttribute[Any]) -> str:
            oid = attribute.oid.dotted_string
            if attribute.rfc4514_attribute_name != oid and isinstance(attribute.value, str):
                escaped = _ESCAPED.sub(lambda found: "".join("\\" + one for one in found[0]), attribute.value)
                return attribute.rfc4514_attribute_name + "=" + escaped.replace("\0", "\\00")
            return f"{oid}=#{_encoded_value(x509.Name([attribute]).public_bytes()).hex()}"

        subject = x509.load_der_x509_certificate(certificate_der).subject
        return ",".join("+".join(map(spelled, part)) for part in reversed(subject.rdns))


def _encoded_value(der: bytes) -> bytes:
    """Return the value in a name with one attribute, which is SEQUENCE { SET { SEQUENCE { OID, value } } }."""
    for _ in range(3):
        der = der[2 + (der[1] & 0x7F if der[1] > 0x7F else 0) :]
    return der[2 + der[1] :]


def _parse_rule(rule: str) -> tuple[re.Pattern[str], str, str]:
    if rule == "DEFAULT":
        return re.compile(".*", re.DOTALL), r"\g<0>", ""
    match = _RULE.fullmatch(rule)
    if match is None:
        raise ValueError(f"principal mapping rule {rule!r} is neither DEFAULT nor RULE:pattern/replacement/")
    template = re.sub(r"\$([0-9]+)", r"\\g<\1>", match[2].replace("\\/", "/"))
    try:
        pattern = re.compile(match[1])
        pattern.sub(template, "")  # Checks the template's group references now instead of at a login.
    except (re.error, IndexError) as error:
        raise ValueError(f"principal mapping rule {rule!r}: {error}") from error
    return pattern, template, match[3]
