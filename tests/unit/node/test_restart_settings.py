"""A reload admits no request whose intended client certificates apply only after a restart."""

from __future__ import annotations

import pytest

from crowd.model.errors import ConfigurationError
from crowd.node.restart_settings import require_no_unguarded_interval
from tests.unit.node.configured_cluster import parse

OPEN = '[[route]]\npath = "/open"\n'


def named(*names):
    listed = [f"cn:{each}" for each in names]
    return f'[[route]]\npath = "/a"\ncertificate = [{{ name = "p", names = {listed} }}]\n'


def file(ca, mode, routes):
    tls = f'certificate = "c", private_key = "k", client_ca_file = "{ca}", client_certificate = "{mode}"'
    return parse(f'listen = "tls::2443"\ntls = {{ {tls} }}\n{routes}')


@pytest.mark.parametrize(
    ("old", "new", "is_refused"),
    [
        (("one", "ask", OPEN), ("two", "ask", OPEN + named("x")), True),
        (("one", "ask", named("x")), ("two", "ask", named("x", "y")), True),
        (("one", "ask", named("x", "y")), ("two", "ask", named("x")), False),
        (("one", "ask", named("x")), ("one", "ask", named("x", "y")), False),
        (("one", "ask", named("x")), ("one", "require", named("x") + OPEN), True),
        (("one", "require", named("x")), ("one", "ask", named("x") + OPEN), False),
        (("one", "require", named("x")), ("two", "ask", named("x", "y")), True),
    ],
)
def test_new_access_waits_for_stricter_client_certificates(old, new, is_refused):
    if is_refused:
        with pytest.raises(ConfigurationError, match="only after a restart"):
            require_no_unguarded_interval(file(*old), file(*new), ())
    else:
        require_no_unguarded_interval(file(*old), file(*new), ())
