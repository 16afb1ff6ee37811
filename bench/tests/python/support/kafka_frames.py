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


def connect(dev, tls=True, login=False):
    host, port = dev.ready["kafka_addr"].split(":")
    # Shorter than the login timeout, which would close the connection too.
    connection = socket.create_connection((host, int(port)), timeout=8)
    if tls:
        context = ssl.create_default_context(cafile=dev.ready["ca_file"])
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        connection = context.wrap_socket(connection, server_hostname=host)
    if login:
        plain = f"\0demo/default\0{dev.token}".encode()
        assert call(connection, frame(17, 1, b"\0\5PLAIN"))[:2] == b"\0\0"
        assert call(connection, frame(36, 0, struct.pack(">i", len(plain)) + plain))[:2] == b"\0\0"
    return connection
