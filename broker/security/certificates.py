"""A small certificate authority for one cluster. It keeps no record of what it issues, and revokes nothing."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID

AUTHORITY_DAYS: Final = 3_650
CERTIFICATE_DAYS: Final = 365
_BACKDATED: Final = timedelta(days=2)
"""Certificates are valid from this long ago, for machines whose clocks are behind."""


class KeyPair(NamedTuple):
    """A certificate and its unencrypted private key, both in PEM form."""

    certificate: str
    key: str


@dataclass(frozen=True, slots=True)
class CertificateAuthority:
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @classmethod
    def create(cls) -> CertificateAuthority:
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name.from_rfc4514_string("CN=sealog CA")
        builder = _builder(name, name, key.public_key(), key, AUTHORITY_DAYS, is_authority=True)
        return cls(builder.sign(key, hashes.SHA256()), key)

    @classmethod
    def load(cls, certificate_pem: bytes, key_pem: bytes) -> CertificateAuthority:
        """The inverse of `pem`. Raises ValueError, or TypeError for an encrypted key."""
        certificate = x509.load_pem_x509_certificate(certificate_pem)
        key = serialization.load_pem_private_key(key_pem, None)
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
            raise ValueError("the key is not the elliptic-curve key of the certificate")
        return cls(certificate, key)

    def renew(self, pem: str, days: int) -> str:
        """Return `pem` with its certificate issued again. Raises ValueError unless this authority has issued it."""
        old = x509.load_pem_x509_certificate(pem.encode())
        try:
            old.verify_directly_issued_by(self.certificate)
        except InvalidSignature:
            raise ValueError("another authority has issued this certificate") from None
        if old == self.certificate:
            raise ValueError("this is the authority's own certificate")
        builder = _builder(old.subject, old.issuer, old.public_key(), self.key, days, is_authority=False)
        for one in old.extensions:
            if isinstance(one.value, x509.SubjectAlternativeName | x509.ExtendedKeyUsage):
                builder = builder.add_extension(one.value, one.critical)
        new = builder.sign(self.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode()
        return re.sub("-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----", new.strip(), pem, count=1)

    @property
    def pem(self) -> KeyPair:
        return _pem(self.certificate, self.key)

    def issue(self, subject: str, hosts: Sequence[str] = (), *, days: int = CERTIFICATE_DAYS) -> KeyPair:
        """Issue a client certificate. With `hosts` (names or IP addresses) it is a server certificate as well.

        Args:
            subject: In RFC 4514 form, such as `CN=alice,O=Example`.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name.from_rfc4514_string(subject)
        builder = _builder(
            name, self.certificate.subject, key.public_key(), self.key, days, is_authority=False
        )
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if hosts:
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
            builder = builder.add_extension(x509.SubjectAlternativeName(map(_host, hosts)), critical=False)
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        return _pem(builder.sign(self.key, hashes.SHA256()), key)


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: CertificatePublicKeyTypes,
    issuer_key: ec.EllipticCurvePrivateKey,
    days: int,
    *,
    is_authority: bool,
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    usage = x509.KeyUsage(
        digital_signature=True,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _BACKDATED)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(is_authority, 0 if is_authority else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False
        )
    )


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _pem(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    encoding = serialization.Encoding.PEM
    private = key.private_bytes(encoding, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return KeyPair(certificate.public_bytes(encoding).decode(), private.decode())
