"""Raw Kafka requests."""

import socket
import ssl
import struct


def frame(key, version, body=b""):
    request = struct.pack(">hhih", key, version, 7, -1) + body
    return struct.pack(">i", len(request)) + request


def call(connection, request):
    """The response after its correlation id, or `None` if the broker closes the connection."""
    try:
        connection.sendall(request)
        with connection.makefile("rb") as reader:
            size = reader.read(4)
            return reader.read(int.from_bytes(size, "big"))[4:] if size else None
    except (ConnectionError, ssl.SSLError):
        return None


def dial(address, ca_file=None, timeout=60, verify_flags=0):
    """Without `ca_file`, the connection is plaintext."""
    host, port = address.split(":")
    connection = socket.create_connection((host, int(port)), timeout)
    if not ca_file:
        return connection
    context = ssl.create_default_context(cafile=ca_file)
    context.verify_flags |= verify_flags
    return context.wrap_socket(connection, server_hostname=host)


def log_in(connection, user, password):
    """The response to a PLAIN login, which starts with its error code, or `None` if the connection is closed."""
    plain, handshake = f"\0{user}\0{password}".encode(), call(connection, frame(17, 1, b"\0\5PLAIN"))
    assert handshake is None or handshake[:2] == b"\0\0"
    return call(connection, frame(36, 0, struct.pack(">i", len(plain)) + plain))


def connect(dev, tls=True, login=False):
    # Shorter than the login timeout, which would close the connection too.
    connection = dial(dev.ready["kafka_addr"], tls and dev.ca_file, timeout=8, verify_flags=ssl.VERIFY_X509_STRICT)
    assert not login or log_in(connection, dev.user, dev.token)[:2] == b"\0\0"
    return connection


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc ^ 0xFFFFFFFF
