"""Handlers for membership changes and log format upgrades. All require the admin token."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgspec

from crowd.admin.api.routing import json_response, quote_untrusted_input, route
from crowd.config.value_types import NAME, split_address
from crowd.http.server.problems import BAD_CHANGE

if TYPE_CHECKING:
    from crowd.admin.auth import AdminAuth
    from crowd.admin.ops.members import MemberAdmin
    from crowd.http.server.response import Reply

ADDRESS_CHARACTERS_MAX: Final = 255
"""The longest address that a log command can hold. A DNS name has at most 253 characters."""

_EXAMPLE: Final = '{"name": "d", "address": "10.0.0.4:2105"}'


class AddMemberRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: str
    address: str


@dataclass(frozen=True)
class MemberApi:
    members: MemberAdmin
    auth: AdminAuth

    @route("POST", "/api/members", BAD_CHANGE)
    def add_member(self, request: Any) -> Reply:
        member = self.auth.read_json_body(request, AddMemberRequest, _EXAMPLE)
        _validate_new_member(member.name, member.address)
        self.members.add_member(member.name, member.address)
        return json_response(202, {"asked": "enroll", **msgspec.structs.asdict(member)})

    @route("DELETE", "/api/members/<name>", BAD_CHANGE)
    def remove_member(self, request: Any, name: str) -> Reply:
        self.auth.require_token(request)
        self.members.remove_member(name)
        return json_response(202, {"asked": "expel", "name": name})

    @route("POST", "/api/format", BAD_CHANGE)
    def upgrade_log_format(self, request: Any) -> Reply:
        self.auth.require_token(request)
        return json_response(202, {"asked": "raise", "format": self.members.upgrade_log_format()})


def _validate_new_member(name: str, address: str) -> None:
    try:
        NAME.parse(name)
    except ValueError:
        raise ValueError(
            f"name: found {quote_untrusted_input(name)}; expected {NAME.expected}"
        ) from None
    try:
        split_address(address)
        is_valid = len(address) <= ADDRESS_CHARACTERS_MAX
    except ValueError:
        is_valid = False
    if not is_valid:
        raise ValueError(
            f"address: found {quote_untrusted_input(address)}; expected host:port, at most "
            f"{ADDRESS_CHARACTERS_MAX} characters"
        )
