"""A real OpenID provider on loopback (the npm package oidc-provider), and a user who signs in."""

from __future__ import annotations

import fcntl
import json
import shutil
import subprocess
from base64 import urlsafe_b64encode
from hashlib import sha256
from pathlib import Path
from urllib.parse import parse_qs, urljoin, urlsplit

import requests
from joserfc.jwk import RSAKey

from tests.integration.cluster import eventually

VERSION = "9.17.0"
PACKAGES = Path.home() / ".cache" / f"crowd-oidc-provider-{VERSION}"
AUDIENCE = "https://orders.example"
CLIENT_SECRET = "only for tests"
REDIRECT_URI = "https://shop.example/"  # never requested
VERIFIER = "v" * 43


def install_provider():
    return install_package("oidc-provider", VERSION)


def install_package(name, version):
    """Install an npm package once. Return why it is unavailable, or ""."""
    if not (shutil.which("node") and shutil.which("npm")):
        return "needs node and npm"
    PACKAGES.mkdir(parents=True, exist_ok=True)
    installed = PACKAGES / "node_modules" / name
    with (PACKAGES / "install.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # test processes share the directory
        if not installed.exists():
            command = ["npm", "install", "--silent", "--ignore-scripts", "--prefix", str(PACKAGES)]
            subprocess.run([*command, f"{name}@{version}"], check=False, timeout=120)
    return "" if installed.exists() else f"needs the network once, to install {name}"


class OpenIdProvider:
    def __init__(self, directory, port, token_s):
        self.issuer = f"http://127.0.0.1:{port}"
        self._log = Path(directory, "provider.log")
        self._settings = {
            "port": port, "audience": AUDIENCE, "token_s": token_s, "client_secret": CLIENT_SECRET,
        }  # fmt: skip
        self._process = None
        self.keys = []

    def start_with_new_key(self):
        """Start or restart, signing with a new key. Earlier keys stay published."""
        self.keys.insert(0, RSAKey.generate_key(2048, auto_kid=True))
        self.stop()
        settings = self._settings | {"keys": [key.as_dict(private=True) for key in self.keys]}
        script = Path(__file__).with_name("oidc_provider.mjs")
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                ["node", str(script), json.dumps(settings)], cwd=PACKAGES, stdout=log, stderr=log
            )
        eventually("the provider", self._is_listening)

    def _is_listening(self):
        assert self._process.poll() is None, self._log.read_text("utf-8")
        try:
            return requests.get(f"{self.issuer}/jwks", timeout=60).ok
        except requests.ConnectionError:
            return False

    def stop(self):
        if self._process is not None:
            self._process.kill()
            self._process.wait(60)
            self._process = None

    def sign_in(self, user, scope="orders:write"):
        """Return an access token from the authorization code flow, as a browser would get it."""
        challenge = urlsafe_b64encode(sha256(VERIFIER.encode()).digest()).rstrip(b"=")
        client = {"client_id": "shop", "redirect_uri": REDIRECT_URI}
        query = client | {
            "response_type": "code", "scope": f"openid {scope}",
            "code_challenge": challenge, "code_challenge_method": "S256",
        }  # fmt: skip
        forms = [{"prompt": "login", "login": user, "password": "any"}, {"prompt": "consent"}]
        with requests.Session() as browser:
            response = browser.get(f"{self.issuer}/auth", params=query, allow_redirects=False)
            while (url := urljoin(self.issuer, response.headers["Location"])).startswith(
                self.issuer
            ):
                method, form = ("POST", forms.pop(0)) if "/interaction/" in url else ("GET", None)
                response = browser.request(method, url, data=form, allow_redirects=False)
        (code,) = parse_qs(urlsplit(url).query)["code"]
        grant = {"grant_type": "authorization_code", "code": code, "code_verifier": VERIFIER}
        response = requests.post(f"{self.issuer}/token", client | grant, timeout=60)
        return response.json()["access_token"]
