"""Certificate files for tests."""

from collections.abc import Sequence
from pathlib import Path

from broker.config.security_config import TlsConfig
from broker.security.certificates import CertificateAuthority


def write_certificate(
    directory: Path,
    name: str,
    issuer: CertificateAuthority,
    *,
    hosts: Sequence[str] = (),
    trusted: CertificateAuthority | None = None,
    days: int = 1,
) -> TlsConfig:
    """Write a certificate for `CN=name`, its key, and the authority that its owner trusts (by default the issuer)."""
    pair = issuer.issue(f"CN={name},O=Example", hosts, days=days)
    contents = {"crt": pair.certificate, "key": pair.key, "ca": (trusted or issuer).pem.certificate}
    for suffix, text in contents.items():
        (directory / f"{name}.{suffix}").write_text(text)
    stem = directory / name
    return TlsConfig(cert_file=f"{stem}.crt", key_file=f"{stem}.key", ca_file=f"{stem}.ca")
