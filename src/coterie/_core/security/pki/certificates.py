"""Reads and signs X.509 certificates. No other module of this package imports `cryptography`."""

from __future__ import annotations

import hashlib
import re
from datetime import UTC, datetime
from functools import lru_cache

import msgspec

from ...errors import InvalidConfiguration
from ...ports.tls import Certificate

try:
    from cryptography import x509
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
    from cryptography.x509.oid import ExtendedKeyUsageOID
except ModuleNotFoundError as _missing:
    raise InvalidConfiguration(
        "TLS between nodes needs the package cryptography", hint="pip install 'coterie[security]'"
    ) from _missing

__all__ = ["Key", "Root", "parse_der", "parse_pem", "roots_of"]


_PEM = serialization.Encoding.PEM
_YEAR_2000, _YEAR_9999 = 946_684_800, 253_370_764_800


class Key(msgspec.Struct, frozen=True):
    """An Ed25519 private key. `seed` is 32 random bytes."""

    seed: bytes

    def __repr__(self) -> str:
        return "Key(secret)"

    @property
    def private(self) -> Ed25519PrivateKey:
        return Ed25519PrivateKey.from_private_bytes(self.seed)

    @property
    def public(self) -> bytes:
        return self.private.public_key().public_bytes_raw()

    @property
    def pem(self) -> bytes:
        return self.private.private_bytes(
            _PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )


class Root(msgspec.Struct, frozen=True):
    """A key that signs certificates, and the time for which it may. Times are seconds since 1970."""

    key: Key
    not_before: float
    not_after: float

    @classmethod
    def derive(cls, cluster_key: str) -> Root:
        """Return the root that all holders of `cluster_key` share. It does not depend on their clocks.

        Anybody who connects sees a signature to test guesses against. So a key that
        `coterie security cluster-key` has not made goes through scrypt (RFC 7914), which takes 32 MiB and
        about 0.1 s for each guess.
        """
        secret, salt = cluster_key.encode(), b"coterie cluster root 1"
        if re.fullmatch(r"cluster1_[0-9a-f]{64}", cluster_key):
            seed = hashlib.sha256(salt + secret).digest()
        else:
            seed = hashlib.scrypt(secret, salt=salt, n=1 << 15, r=8, p=1, maxmem=1 << 26, dklen=32)
        return cls(Key(seed), _YEAR_2000, _YEAR_9999)

    @property
    def name(self) -> str:
        return f"Coterie root {fingerprint(self.key.public)[:8]}"

    @property
    def pem(self) -> bytes:
        """The self-signed certificate."""
        return self._sign(self.name, self.key.public, self.not_before, self.not_after, identity="")

    def issue(self, identity: str, public: bytes, not_before: float, not_after: float) -> bytes:
        """Return a node's certificate as PEM, in the form of an X.509-SVID. It never outlives the root."""
        return self._sign(identity.rpartition("/")[2][:64], public, not_before, not_after, identity=identity)

    def _sign(self, name: str, public: bytes, not_before: float, not_after: float, *, identity: str) -> bytes:
        signer, subject_key, ca = self.key.private, Ed25519PublicKey.from_public_bytes(public), not identity
        content = repr((identity, public, int(not_before), int(not_after))).encode()
        builder = x509.CertificateBuilder(
            issuer_name=x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, self.name)]),
            subject_name=x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)]),
            public_key=subject_key,
            serial_number=int.from_bytes(b"\x01" + hashlib.sha256(content).digest()[:16]),
        )
        builder = builder.not_valid_before(datetime.fromtimestamp(not_before, UTC))
        builder = builder.not_valid_after(datetime.fromtimestamp(min(not_after, self.not_after), UTC))
        usage = x509.KeyUsage(
            digital_signature=not ca,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            key_cert_sign=ca,
            crl_sign=ca,
            encipher_only=False,
            decipher_only=False,
        )
        builder = builder.add_extension(usage, critical=True)
        builder = builder.add_extension(x509.BasicConstraints(ca=ca, path_length=None), critical=True)
        extensions: list[x509.ExtensionType] = [
            x509.SubjectKeyIdentifier.from_public_key(subject_key),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()),
        ]
        if identity:
            purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
            extensions.append(x509.ExtendedKeyUsage(purposes))
            extensions.append(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(identity)]))
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(signer, None).public_bytes(_PEM)


def fingerprint(public: bytes) -> str:
    """Return 128 bits of the SHA-256 of a public key, in hexadecimal."""
    return hashlib.sha256(public).hexdigest()[:32]


@lru_cache(maxsize=256)  # Peers that reconnect show the same certificate.
def parse_der(der: bytes) -> Certificate:
    """Return what a certificate says. Raises `ValueError`, as do the functions below."""
    return _describe(x509.load_der_x509_certificate(der))


def parse_pem(pem: bytes) -> Certificate:
    """Return what the first certificate of a chain says."""
    return _describe(x509.load_pem_x509_certificate(pem))


def roots_of(pem: bytes) -> dict[str, Certificate]:
    """Return the certificates of a trust bundle by the fingerprints of their keys."""
    return {fingerprint(_public(each)): _describe(each) for each in x509.load_pem_x509_certificates(pem)}


def _public(certificate: x509.Certificate) -> bytes:
    key = certificate.public_key()
    if isinstance(key, Ed25519PublicKey):
        return key.public_bytes_raw()
    return key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)


def _describe(certificate: x509.Certificate) -> Certificate:
    uris: list[str] = []
    names: list[str] = []
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.SubjectAlternativeName):
            uris += extension.value.get_values_for_type(x509.UniformResourceIdentifier)
            names += extension.value.get_values_for_type(x509.DNSName)
    name = names[0] if names else _common_name(certificate.subject)
    return Certificate(
        # A PKI that restricts URIs may let anybody choose a common name. That must not pass for a SPIFFE ID.
        identity=uris[0] if uris else f"name:{name}" if "://" in name else name,
        issuer=_common_name(certificate.issuer),
        not_before=certificate.not_valid_before_utc.timestamp(),
        not_after=certificate.not_valid_after_utc.timestamp(),
        sha256=hashlib.sha256(certificate.public_bytes(serialization.Encoding.DER)).digest(),
    )


def _common_name(name: x509.Name) -> str:
    found = name.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    return str(found[0].value) if found else name.rfc4514_string()
