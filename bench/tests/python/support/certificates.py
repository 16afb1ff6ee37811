"""Certificate authorities and leaves for clients and peers, as PEM files."""

import datetime
import ipaddress

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

LEAF_NAMES = ("localhost", "broker.example")
DAY_MINUTES = 24 * 60


def write_authority_and_leaf(folder, hosts=LEAF_NAMES, valid_minutes=DAY_MINUTES):
    """Writes `ca.pem`, `leaf.pem` and `leaf.key` into `folder`."""
    names = [*map(x509.DNSName, hosts), x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]
    _write(folder, "ca", {"leaf": names}, valid_minutes)


def write_peer_certificates(folder, nodes):
    """Writes `peer-ca.pem`, and `NODE.pem` and `NODE.key` for each node id."""
    _write(folder, "peer-ca", {node: [x509.DNSName(node)] for node in nodes})


def _write(folder, authority_file, leaves, valid_minutes=DAY_MINUTES):
    authority_key = ec.generate_private_key(ec.SECP256R1())
    authority_name = _name("test authority")
    authority = (
        _builder(authority_name, authority_name, authority_key)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .sign(authority_key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    (folder / f"{authority_file}.pem").write_bytes(authority.public_bytes(pem))
    for file, names in leaves.items():
        leaf_key = ec.generate_private_key(ec.SECP256R1())
        leaf = (
            _builder(_name("broker"), authority_name, leaf_key, valid_minutes)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .sign(authority_key, hashes.SHA256())
        )
        (folder / f"{file}.pem").write_bytes(leaf.public_bytes(pem))
        key = leaf_key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        (folder / f"{file}.key").touch(mode=0o600)
        (folder / f"{file}.key").write_bytes(key)


def _name(text):
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _builder(subject, issuer, key, valid_minutes=DAY_MINUTES):
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(minutes=5))
        .not_valid_after(now + datetime.timedelta(minutes=valid_minutes))
    )
