"""Mutations of JWT verification and ``allow_from``. See `tests.simulation.mutation` for the format."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

JWT = "crowd/producers/admission/jwt.py"
API = "crowd/producers/ingest.py"
CACHE = "crowd/producers/jwks/cache.py"
JWT_TESTS = "tests/unit/producers/test_jwt.py::"
CLAIM_TESTS = "tests/unit/producers/test_claims.py::"
KEY_TESTS = "tests/unit/producers/test_signing_keys.py::"
SPELLING_TESTS = "tests/unit/producers/test_guarded_paths.py::"
ADDRESS_TESTS = "tests/unit/producers/test_allow_from.py::"

ACCESS = (
    Mutation(
        "access ignores the signature", "a token is signed by its issuer", JWT,
        "if jws.validate_compact(signed, key, registry=_REGISTRY):", "if True:",
        test=JWT_TESTS + "test_forged_or_malformed_token_gets_401",
    ),
    Mutation(
        "access ignores scopes", "a token has the permissions that its route requires", JWT,
        "check_permissions(self._policy, claims) or claims", "claims",
        test=CLAIM_TESTS + "test_token_needs_every_scope",
    ),
    Mutation(
        "access accepts an ID token", "without an audience, a token has no aud", JWT,
        'if policy.audience is None and "aud" in claims:', 'if policy.audience is None and claims.pop("aud", 0) is None:',
        test=CLAIM_TESTS + "test_route_without_an_audience_needs_its_client_and_no_aud",
    ),
    Mutation(
        "access stores claims too early", "no older leader delivers a route's claims", JWT,
        "CLAIMS_SINCE if policy.claim_to_headers else ", "",
        test=CLAIM_TESTS + "test_claims_are_not_stored_while_an_older_member_could_deliver_them",
    ),
    Mutation(
        "access shares idempotency keys", "a duplicate never crosses users", API,
        "    if admitted.user:\n        return key_owner(admitted.user, admitted.headers)\n", "",
        test=JWT_TESTS + "test_idempotency_key_belongs_to_the_user_not_the_token",
    ),
    Mutation(
        "access forwards a shared key", "two clients' keys differ at the API",
        "crowd/producers/admission/verdict.py", "(self.user or self.name in replaces_keys_of) and", "False and",
        test="tests/unit/producers/test_key_scope.py::test_users_keys_differ_at_the_api",
    ),
    Mutation(
        "access changes a key on reload", "a retry keeps its key when a producer is added",
        "crowd/producers/shared_keys.py", "kept = configuration.inherited_kept_keys.get(path)", "pass",
        test="tests/unit/node/test_kept_keys.py::test_reload_keeps_the_keys_of_existing_producers",
    ),
    Mutation(
        "access inherits colliding keys", "at most one producer keeps its keys at an API",
        "crowd/producers/shared_keys.py", "if not (names and path in paths)", "if True",
        test="tests/unit/node/test_kept_keys.py::test_no_sequence_of_reloads_lets_two_producers_share_a_key",
    ),
    Mutation(
        "access rejects a new key", "an unknown key gets 401 only after a fetch", JWT,
        "_UNKNOWN_KEY if is_final else KEYS_UNAVAILABLE", "_UNKNOWN_KEY",
        test=KEY_TESTS + "test_new_key_is_accepted_even_right_after_a_fetch",
    ),
    Mutation(
        "access fetches for every token", "fetches of signing keys are rate limited", CACHE,
        "self._clock.seconds() + INTERVAL_MIN_S", "self._clock.seconds()",
        test=KEY_TESTS + "test_unknown_keys_cause_one_rate_limited_fetch",
    ),
    Mutation(
        "access trusts a malformed header", "a proxy's address never stands in for a client's",
        "crowd/producers/route_admission.py", "client.address if client.is_known else None", "client.address",
        test=ADDRESS_TESTS + "test_client_behind_a_trusted_proxy_is_checked",
    ),
    Mutation(
        "access ignores other spellings", "no spelling of a path passes its route's guards",
        "crowd/producers/route_matcher.py", "spellings = folded_spellings([*readings, *splits])", "spellings = readings",
        test=SPELLING_TESTS + "test_no_spelling_reaches_a_guarded_path_unchecked",
    ),
    Mutation(
        "access ignores PATH_INFO", "no path that a script serves passes its route's guards",
        "crowd/model/request_path.py", "_SCRIPTS_MAX: Final = 4", "_SCRIPTS_MAX: Final = 0",
        test=SPELLING_TESTS + "test_path_info_does_not_lead_past_a_scripts_guard",
    ),
    Mutation(
        "redirect words backtrack", "a visitor's text in a redirect does not stall the leader",
        "crowd/delivery/scheduling/redirect.py", "(?>{each})", "(?:{each})",
        test="tests/unit/delivery/scheduling/test_redirect.py::test_long_word_in_a_location_is_searched_in_linear_time",
    ),
    Mutation(
        "access ignores index.php", "a directory and its index have the same guards",
        "crowd/producers/route_matcher.py", "if INDEX_SCRIPT not in chosen.route.lower():", "if False:",
        test=SPELLING_TESTS + "test_directory_index_does_not_lead_past_a_guard",
    ),
    Mutation(
        "redaction reads an escape one way", "a secret that contains an escape is redacted",
        "crowd/delivery/redaction.py", "ends, size = following,", "ends, size = {max(following)},",
        test="tests/unit/delivery/test_redaction.py::test_secret_that_contains_an_escape_is_redacted_in_another_encoding",
    ),
    Mutation(
        "redaction ignores a second escape", "a secret in a nested URL is redacted",
        "crowd/delivery/redaction.py", "layers=2", "layers=1",
        test="tests/unit/delivery/test_redaction.py::test_secret_that_is_escaped_twice_is_redacted",
    ),
    Mutation(
        "redaction passes binary data as text", "an error that cannot be searched is withheld",
        "crowd/delivery/error_body.py", "return any(map(_TEXT_TYPE.search, types))", "return False",
        test="tests/unit/delivery/test_error_body.py::test_undeclared_coding_is_withheld",
    ),
    Mutation(
        "access drops forwarding headers", "a client cannot hide what its proxy reported",
        "crowd/http/server/headers.py", "if not _FORWARDING_NAMES.match(name)}", "if name}",
        test=SPELLING_TESTS + "test_connection_header_cannot_remove_what_a_proxy_reported",
    ),
    Mutation(
        "selector takes an unknown route for absent", "a filter never drops what it cannot read",
        "crowd/model/message_view.py", "if route else None", "if route else {}",
        test="tests/unit/model/test_selector.py::test_path_that_no_known_route_matches_is_unreadable_instead_of_absent",
    ),
    Mutation(
        "SCRIPT_NAME is cut without the URL's path", "no header leads past a route's guards",
        "crowd/model/request_path.py", '(b"", *url_paths)', '(b"",)',
        test=SPELLING_TESTS + "test_script_name_is_cut_from_the_path_that_the_api_receives",
    ),
    Mutation(
        "unlisted SCRIPT_NAME is forwarded", "no header leads past the guards of a mounted API",
        "crowd/producers/router.py", "self.matcher.require_listed_script_name(route_of_endpoint(endpoint), script_name)", "pass",
        test=SPELLING_TESTS + "test_script_name_does_not_replace_a_mount",
    ),
    Mutation(
        "a revoked transfer continues", "a reload ends a revoked client's endless response",
        "crowd/producers/proxy/access_recheck.py", "if transfer.is_unbounded:", "if False:",
        test="tests/unit/producers/test_access_recheck.py::test_endless_response_ends_only_for_a_revoked_client",
    ),
    Mutation(
        "a slash may be omitted", "no spelling leads past the guards of a mounted API",
        "crowd/producers/route_matcher.py", "_cuts_by_joined_prefix(guarded)", "{}",
        test=SPELLING_TESTS + "test_missing_slash_after_an_unlisted_prefix_keeps_the_guards",
    ),
    Mutation(
        "listed SCRIPT_NAME has no aliases", "no header leads past the guards of a mounted API",
        "crowd/model/request_path.py", '(b"", *mounts)', '(b"",)',
        test=SPELLING_TESTS + "test_listed_prefixes_share_their_guards",
    ),
    Mutation(
        "access allows an older member", "every member enforces a route's access control",
        "crowd/config/access_tables.py", "for option, setting in used if setting]", "for option, setting in ()]",
        test="tests/unit/config/test_access_tables.py::test_route_is_refused_while_a_member_would_not_enforce_it",
    ),
)  # fmt: skip
