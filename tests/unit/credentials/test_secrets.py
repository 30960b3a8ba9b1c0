"""The keyring: loading and reloading secrets, and reporting unreadable ones."""

from __future__ import annotations

import os
import traceback

import pytest
from twisted.internet.task import Clock

from crowd.credentials.secrets import FILE_BYTES_MAX, READ_AGAIN_S, READ_EVERY_S, SecretKeyring
from crowd.credentials.signing import SymmetricKey
from crowd.model.errors import SecretUnreadableError

ONE = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
TWO = "whsec_BBBBBBBBBBBBBBBBBBBBBBBBBBBBBBBB"


def signed(keyring):
    return [key.sign(b"x") for key in keyring.get_or_reload_keys()]


def test_keys_load_from_files_and_variables_in_order(tmp_path):
    (tmp_path / "one").write_text(ONE + "\n")
    keyring = SecretKeyring([f"file:{tmp_path}/one", "env:TWO"], Clock().seconds, {"TWO": TWO}.get)
    keys = keyring.get_or_reload_keys()
    assert [type(key) for key in keys] == [SymmetricKey] * 2
    assert keys[0].sign(b"x") != keys[1].sign(b"x")
    assert keyring.get_or_reload_keys() is keys


def test_no_references_give_no_keys():
    assert SecretKeyring([], Clock().seconds).get_or_reload_keys() == ()


def test_changed_file_is_reloaded_after_a_minute(tmp_path):
    clock, path = Clock(), tmp_path / "secret"
    path.write_text(ONE)
    keyring = SecretKeyring([f"file:{path}"], clock.seconds)
    old = signed(keyring)
    path.write_text(TWO)
    clock.advance(READ_EVERY_S - 1)
    assert signed(keyring) == old
    clock.advance(1)
    assert signed(keyring) != old


def test_missing_file_fails_until_it_appears_and_again_when_removed(tmp_path):
    clock, path = Clock(), tmp_path / "secret"
    keyring = SecretKeyring([f"file:{path}"], clock.seconds)
    for _ in range(3):
        with pytest.raises(SecretUnreadableError) as caught:
            keyring.get_or_reload_keys()
    assert str(caught.value) == (
        f"the secret file:{path} cannot be used: No such file or directory"
    )
    assert len(traceback.extract_tb(caught.value.__traceback__)) == 2  # the traceback does not grow
    path.write_text(ONE)
    with pytest.raises(SecretUnreadableError):
        keyring.get_or_reload_keys()
    clock.advance(READ_AGAIN_S)
    assert len(keyring.get_or_reload_keys()) == 1
    path.unlink()
    clock.advance(READ_EVERY_S)
    with pytest.raises(SecretUnreadableError):
        keyring.get_or_reload_keys()


def make_pipe(path):
    os.mkfifo(path)


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda path: path.mkdir(), "expected a regular file"),
        (make_pipe, "expected a regular file"),
        (lambda path: path.write_text(""), "expected a secret that starts with whsec_ or whsk_"),
        (
            lambda path: path.write_text("hunter2-hunter2"),
            "expected a secret that starts with whsec_ or whsk_",
        ),
        (lambda path: path.write_text("whsec_hunter2-hunter2"), "expected base64 after whsec_"),
        (lambda path: path.write_text("x" * (FILE_BYTES_MAX + 1)), "at most 4,096 bytes"),
    ],
)
def test_unusable_secret_is_reported_without_leaking_it(tmp_path, make, why):
    """The error names the reference and the expected format. A FIFO must not block the read."""
    path = tmp_path / "secret"
    make(path)
    keyring = SecretKeyring(["env:ONE", f"file:{path}"], Clock().seconds, {"ONE": ONE}.get)
    with pytest.raises(SecretUnreadableError, match=why) as caught:
        keyring.get_or_reload_keys()
    assert caught.value.reference == f"file:{path}"
    shown = "".join(traceback.format_exception(caught.value))
    frames = [frame for frame, _ in traceback.walk_tb(caught.value.__traceback__)]
    shown += repr(
        [frame.f_locals for frame in frames if "crowd/delivery" in frame.f_code.co_filename]
    )
    assert "hunter2" not in shown
    assert ONE[6:] not in shown


def test_missing_variable_is_named_in_the_error():
    with pytest.raises(
        SecretUnreadableError, match="env:NONE cannot be used: the environment variable is not set"
    ):
        SecretKeyring(["env:NONE"], Clock().seconds, {}.get).get_or_reload_keys()
    with pytest.raises(SecretUnreadableError, match="file:/path or env:NAME"):
        SecretKeyring(["NONE"], Clock().seconds, {}.get).get_or_reload_keys()


def test_variables_default_to_the_process_environment(monkeypatch):
    monkeypatch.setenv("CROWD_TEST_SECRET", ONE)
    assert len(SecretKeyring(["env:CROWD_TEST_SECRET"], Clock().seconds).get_or_reload_keys()) == 1


def test_unreadable_secret_is_reported_once_per_reload(tmp_path):
    errors, clock = [], Clock()
    keyring = SecretKeyring([f"file:{tmp_path}/none"], clock.seconds, on_error=errors.append)
    for _ in range(3):
        with pytest.raises(SecretUnreadableError):
            keyring.get_or_reload_keys()
    assert [error.reference for error in errors] == [f"file:{tmp_path}/none"]
    clock.advance(READ_AGAIN_S)
    with pytest.raises(SecretUnreadableError):
        keyring.get_or_reload_keys()
    assert len(errors) == 2
