"""Headless Chromium, controlled through chromedriver with the W3C WebDriver protocol."""

from __future__ import annotations

import base64
import json
import re
import shutil
import subprocess
import time
from http.client import HTTPConnection

from tests.integration.cluster import WITHIN_S
from tests.integration.pages import CHROMIUM, flags

DRIVER = shutil.which("chromedriver")
LACK = None if CHROMIUM and DRIVER else "needs chromium; on Debian: apt-get install chromium-driver"
ELEMENT = "element-6066-11e4-a52e-4f735466cecf"  # WebDriver's key for an element reference
ENTER, ESCAPE = "\ue007", "\ue00c"


class Browser:
    """One browser tab. `directory` must be a new, unshared profile directory."""

    def __init__(self, directory):
        self._driver = subprocess.Popen(
            [DRIVER, "--port=0"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        )
        try:
            started = next(line for line in self._driver.stdout if "successfully" in line)
            self._port = int(re.search(r"port (\d+)", started)[1])
            options = {"binary": CHROMIUM, "args": flags(directory)}
            capabilities = {
                "alwaysMatch": {
                    "goog:chromeOptions": options,
                    "goog:loggingPrefs": {"browser": "ALL"},
                }
            }
            self._session = ""
            self._session = (
                "/" + self._request("POST", "", {"capabilities": capabilities})["sessionId"]
            )
        except BaseException:
            self.close()
            raise

    def _request(self, method, path, body=None):
        connection = HTTPConnection("127.0.0.1", self._port, timeout=60)
        text = None if method == "GET" else json.dumps(body or {})
        connection.request(method, f"/session{self._session}{path}", text)
        value = json.loads(connection.getresponse().read())["value"]
        connection.close()
        if isinstance(value, dict) and "error" in value:
            raise AssertionError(f"{value['error']}: {value['message'].splitlines()[0]}")
        return value

    def open(self, url):
        self._request("POST", "/url", {"url": url})

    def run(self, script, *arguments):
        """Run a JavaScript function body in the page and return its awaited result."""
        return self._request("POST", "/execute/sync", {"script": script, "args": arguments})

    def command(self, name, **parameters):
        """Send a command of the DevTools protocol."""
        return self._request("POST", "/goog/cdp/execute", {"cmd": name, "params": parameters})

    def _element_command(self, css, command, body=None):
        """Send a WebDriver command to an element, retrying until it exists and is visible."""
        deadline_s = time.monotonic() + WITHIN_S
        while True:
            try:
                found = self._request("POST", "/element", {"using": "css selector", "value": css})
                return self._request("POST", f"/element/{found[ELEMENT]}/{command}", body)
            except AssertionError:
                if time.monotonic() > deadline_s:
                    raise
                time.sleep(0.05)

    def click(self, css):
        self._element_command(css, "click")

    def type(self, css, text):
        self._element_command(css, "value", {"text": text})

    def press(self, keys):
        """Press the keys in sequence on the focused element."""
        actions = [{"type": kind, "value": key} for key in keys for kind in ("keyDown", "keyUp")]
        self._request(
            "POST", "/actions", {"actions": [{"type": "key", "id": "keys", "actions": actions}]}
        )

    def text(self, css="body"):
        return self.run("return document.querySelector(arguments[0])?.innerText ?? ''", css)

    def console_messages(self):
        """Return the console messages since the last call, including CSP violations."""
        entries = self._request("POST", "/se/log", {"type": "browser"})
        # On a busy machine, the browser's own start page reports a slow network.
        return [each["message"] for each in entries if not each["message"].startswith("chrome://")]

    def emulate_screen(self, *, width=1280, height=800, dark=False):
        """Emulate a screen of this size with the light or dark colour scheme."""
        self.command(
            "Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1,
            mobile=width < 600,
        )  # fmt: skip
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.command("Emulation.setEmulatedMedia", features=[scheme])

    def screenshot(self, path):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(base64.b64decode(self._request("GET", "/screenshot")))

    def close(self):
        """Close the browser, then stop its driver."""
        try:
            if self._session:
                self._request("DELETE", "")
        finally:
            self._driver.terminate()
            self._driver.wait(60)
            self._driver.stdout.close()
