"""The changelog and the version number agree (CONTRIBUTING.md, "Release")."""

from __future__ import annotations

import re

import pytest
from packaging.version import Version

from crowd import __version__
from tests import released

UNRELEASED = "## Unreleased"


def sections(changelog):
    """Return the text under each version's heading, newest first."""
    _, *parts = re.split(r"(?m)^(## .*)", changelog)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def version_mismatch(changelog, version):
    """Return why a tree with this changelog must not have this version number, or None."""
    newest = released.HEADING.search(changelog)
    if UNRELEASED in sections(changelog):
        if not newest["commit"]:
            return f"record the commit of {newest['version']} in its heading"
        current = Version(version)
        if not current.is_devrelease or current <= Version(newest["version"]):
            return f"unreleased entries need a .dev0 version after {newest['version']}"
    elif newest["commit"]:  # a commit cannot contain its own hash, so this tree is a later one
        return f"{newest['version']} is released; start an Unreleased section"
    elif version != newest["version"]:
        return f"the newest entry is for {newest['version']}"
    return None


def test_version_matches_the_changelog():
    assert version_mismatch(released.CHANGELOG, __version__) is None


OLD = "## 0.2.0 (2026-12-24, commit abe0481)\n"
NEW = "## 0.3.0 (2026-12-26)\n"


@pytest.mark.parametrize(
    ("changelog", "valid"),
    [
        (f"{UNRELEASED}\n{OLD}", ["0.3.0.dev0"]),
        (f"{NEW}{OLD}", ["0.3.0"]),
        (f"{UNRELEASED}\n{NEW}{OLD}", []),
        (OLD, []),
    ],
    ids=["in development", "release", "commit not recorded", "no section after a release"],
)
def test_mismatched_version_is_detected(changelog, valid):
    versions = ["0.2.0.dev0", "0.2.0", "0.3.0.dev0", "0.3.0"]
    assert [each for each in versions if not version_mismatch(changelog, each)] == valid


def test_releases_have_dates_and_commits_and_are_in_order():
    first, *earlier = sections(released.CHANGELOG)
    headings = earlier if first == UNRELEASED else [first, *earlier]
    releases = list(map(released.HEADING.fullmatch, headings))
    assert all(releases), headings
    assert all(each["commit"] for each in releases[1:])
    versions = [Version(each["version"]) for each in releases]
    assert versions == sorted(set(versions), reverse=True)
    dates = [each["date"] for each in releases]
    assert dates == sorted(dates, reverse=True)


def test_recorded_commits_exist():
    """With a mistyped commit, the upgrade tests would be skipped as in a shallow clone."""
    *later, oldest = released.COMMITS
    if reason := released.lack(oldest):
        pytest.skip(reason)
    assert [version for version in later if released.lack(version)] == []


def test_previous_release_has_gained_no_entries():
    """Entries are counted, not compared, so that their wording and links can be corrected."""
    if reason := released.lack():
        pytest.skip(reason)
    shipped, *_ = sections(released.read_text("CHANGELOG.md")).values()
    (current,) = (
        text
        for heading, text in sections(released.CHANGELOG).items()
        if heading.startswith(f"## {released.PREVIOUS} ")
    )
    assert current.count("\n- ") <= shipped.count("\n- "), "move new entries to the first section"
