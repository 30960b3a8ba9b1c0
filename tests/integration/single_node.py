"""A single real node with configurable producer ports, and a test certificate authority."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

import crowd
from tests.integration.cluster import eventually, free_ports

ROOT = str(Path(crowd.__file__).parents[1])

POST = b"POST /leads HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\nConnection: close\r\n\r\n{}"
# PROXY protocol headers, versions 1 and 2.
LINE = b"PROXY TCP4 198.51.100.9 192.0.2.1 4711 2104\r\n"
BINARY = (
    b"\r\n\r\n\x00\r\nQUIT\n\x21\x11\x00\x0c"
    + bytes([198, 51, 100, 9, 192, 0, 2, 1])
    + (4711).to_bytes(2)
    + (2104).to_bytes(2)
)
_SIGNS_CERTIFICATES = x509.KeyUsage(
    digital_signature=False, content_commitment=False, key_encipherment=False,
    data_encipherment=False, key_agreement=False, key_cert_sign=True, crl_sign=True,
    encipher_only=False, decipher_only=False,
)  # fmt: skip


def in_own_thread(function, *arguments):
    """Call a function whose TLS connection may fail while the test keeps others open.

    A failed write leaves its error in OpenSSL's queue for the thread, and Python raises it at the
    next read of any connection (CPython issue 148594). Only a handshake clears the queue.
    """
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, *arguments).result()


class Authority:
    """Test certificate authority. Writes files to `directory`, named after the common name."""

    def __init__(self, directory, name):
        self._directory = directory
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        self._issuer = self._name
        self.file = str(self._write(name, self._name, self._key, [], 365, is_authority=True)[0])

    def issue(self, name, *alternatives, days=30, since=-60, key=None):
        """Return the paths of a new certificate and key, valid from `since` to `days` days from now."""
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        key = key or ec.generate_private_key(ec.SECP256R1())
        return tuple(map(str, self._write(name, subject, key, alternatives, days, since)))

    def _write(self, name, subject, key, alternatives, days, since=-60, *, is_authority=False):
        now = datetime.now(UTC)
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._issuer)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now + timedelta(days=since))
            .not_valid_after(now + timedelta(days=days))
            .add_extension(x509.BasicConstraints(ca=is_authority, path_length=None), critical=True)
        )
        # From Python 3.13, clients require these extensions by default.
        for identifier in (
            x509.SubjectKeyIdentifier.from_public_key(key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()),
        ):
            builder = builder.add_extension(identifier, critical=False)
        if is_authority:
            builder = builder.add_extension(_SIGNS_CERTIFICATES, critical=True)
        if alternatives:
            builder = builder.add_extension(
                x509.SubjectAlternativeName([_general(each) for each in alternatives]),
                critical=False,
            )
        made = builder.sign(self._key, hashes.SHA256())
        certificate, private = self._directory / f"{name}.pem", self._directory / f"{name}.key"
        certificate.write_bytes(made.public_bytes(serialization.Encoding.PEM))
        private.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.NoEncryption(),
            )
        )
        return certificate, private


def _general(text):
    if "://" in text:
        return x509.UniformResourceIdentifier(text)
    try:
        return x509.IPAddress(ip_address(text))
    except ValueError:
        return x509.DNSName(text)


def answer(connected, data):
    """Send `data` and return everything received until the peer closes, which may be nothing."""
    with connected:
        connected.settimeout(60)
        found = b""
        try:
            connected.sendall(data)
            while chunk := connected.recv(10_000):
                found += chunk
        except ConnectionError:
            pass
        return found


class Single:
    """A single-node cluster whose configuration has the lines `node` under ``[node]``."""

    def __init__(self, directory, node, tables=""):
        self.port = free_ports(1)
        self.directory = directory
        self.file = directory / "node.toml"
        self.file.write_text(
            f"""
            [node]
            directory = "data"
            admin = "tcp:{self.port + 2}:interface=127.0.0.1"
            {node.replace("PORT", str(self.port)).replace("NEXT", str(self.port + 1))}
            {tables}
            [[route]]
            path = "/leads"
            [[consumer]]
            name = "api"
            url = "http://127.0.0.1:9"
            """
        )
        self.process = None
        self.start()

    def start(self, options=("--pidfile=",), cwd=None, before=()):
        program = Path(sys.executable).with_name("twistd")
        self._log = (self.directory / "node.log").open("ab")
        self.process = subprocess.Popen(
            [*before, sys.executable, str(program), "-n", *options, "crowd", "--config", str(self.file)],
            stdout=self._log, stderr=self._log, cwd=cwd or self.directory,
            env=os.environ | {"PYTHONPATH": ROOT},
        )  # fmt: skip
        eventually(
            "a node that is ready", lambda: self.process.poll() or self.page("/readyz")[0] == 200
        )
        assert self.process.poll() is None, self.log()

    def page(self, path):
        """Return the status and text of an admin page. The status is 0 if the request fails."""
        connection = HTTPConnection("127.0.0.1", self.port + 2, timeout=60)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except OSError:
            return 0, ""
        finally:
            connection.close()

    def reload(self):
        """Send SIGHUP and wait until the node has reloaded its configuration."""
        before = self.log().count("configuration reloaded")
        self.process.send_signal(signal.SIGHUP)
        eventually("SIGHUP", lambda: self.log().count("configuration reloaded") > before)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def log(self):
        return (self.directory / "node.log").read_text("utf-8", "replace")

    def close(self):
        if self.process.poll() is None:
            self.process.terminate()
            self.process.wait(60)
        self._log.close()
