"""Coverage-guided fuzzing of the producers' HTTP server with atheris (libFuzzer).

    pip install atheris
    PYTHONPATH=. python tests/fuzz/http_server.py -max_total_time=300
    PYTHONPATH=. python tests/fuzz/http_server.py CORPUS_DIRECTORY        # keeps the corpus

The first byte selects the chunk size. Besides the absence of exceptions, the fuzzer checks that the
result does not depend on chunking, and that h11 rejects nothing that crowd accepts
(docs/internals/decisions/0012-strict-requests.md). Seeds come from
`tests/unit/http/server/hostile/`.
"""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import atheris  # type: ignore[import-not-found, unused-ignore]  # optional

with atheris.instrument_imports(include=["crowd.http.server", "crowd.producers", "h11"]):
    from tests.unit.http.server.hostile.table import THEMES
    from tests.unit.http.server.opinions import is_comparable, parse_with_crowd, parse_with_h11

SEED_BYTES_MAX = 2_000


def check_input(data: bytes) -> None:
    """Check one input."""
    size, data = (data[0] % 64) + 1 if data else 1, data[1:]
    chunks = [data[at : at + size] for at in range(0, len(data), size)]
    (ours, refusal), (others, another) = parse_with_crowd([data]), parse_with_crowd(chunks)
    # If there are two reasons to refuse, the reported one may depend on chunking.
    assert (ours, bool(refusal)) == (others, bool(another)), "the result depends on chunking"
    if not is_comparable(data):
        return
    theirs = parse_with_h11(data)[0]
    assert len(ours) <= len(theirs), "crowd accepts what h11 rejects"
    for own, other in zip(ours, theirs, strict=False):
        assert own.method == other.method
        assert own.body == other.body


def main() -> None:
    """Fuzz with the table of hostile requests as seeds; arguments go to libFuzzer."""
    with tempfile.TemporaryDirectory() as seeds:
        cases = [case for cases in THEMES.values() for case in cases]
        for number, case in enumerate(cases):
            if len(case.data) <= SEED_BYTES_MAX:
                Path(seeds, str(number)).write_bytes(b"\x3f" + case.data)
        atheris.Setup([*sys.argv, seeds], check_input)
        atheris.Fuzz()


if __name__ == "__main__":
    main()
