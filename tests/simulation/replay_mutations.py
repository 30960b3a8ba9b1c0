"""Mutations of log replays. See `tests.simulation.mutation` for the row format."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

OF_REPLAYS = "tests/unit/ledger/test_replays.py::"
REPLAYS = (
    Mutation(
        "a replay has no end", "a replay gets nothing after its last position",
        "crowd/ledger/definitions.py",
        "            consumer.subscribe(0, Position(min(max(from_position, through), self._index.last)))\n",
        "            del through\n",
        profile="replays", seeds=20,
    ),
    Mutation(
        "a config file extends a replay", "a replay keeps the routes that it started with",
        "crowd/ledger/definitions.py",
        "            if consumer.replay_of is None:\n", "            if True:\n",
        profile="replays", seeds=100,
    ),
    Mutation(
        "a replay keeps the old definition", "a replay follows its consumer's definition",
        "crowd/ledger/replay_updates.py", "replay.redefine(new, log_format)", "pass",
        profile="replays", seeds=200,
    ),
    Mutation(
        "a replay outlives its consumer", "removing a consumer removes its replays",
        "crowd/ledger/ledger.py",
        "        for replay in self.replays_of(name):\n", "        for replay in ():\n",
        test=OF_REPLAYS + "test_removing_parent_removes_its_replays_but_not_the_reverse",
    ),
    Mutation(
        "a replay ignores a pause", "pausing a consumer pauses its replays",
        "crowd/ledger/ledger.py",
        "(consumer, *self.replays_of(consumer.definition.name))", "(consumer,)",
        test=OF_REPLAYS + "test_pausing_a_consumer_pauses_its_replays",
    ),
    Mutation(
        "a replay of a removed consumer starts", "a replay starts only if its consumer exists",
        "crowd/ledger/definitions.py",
        "        if target is not None and target not in self.consumer_ids:\n",
        "        if False:\n",
        test=OF_REPLAYS + "test_removing_parent_removes_its_replays_but_not_the_reverse",
    ),
    Mutation(
        "release a replay's messages", "a replay's pending messages stay in the log",
        "crowd/ledger/queries.py",
        "        return min(consumer.watermark for consumer in self.consumers.values())\n",
        "        return self._watermark_excluding_replays\n",
        profile="replays", seeds=200,
    ),
    Mutation(
        "replayed messages are not marked", "a replay's requests carry Crowd-Replay",
        "crowd/delivery/pipeline.py",
        "stored, position, self.is_replay)", "stored, position, False)",
        profile="replays", seeds=20,
    ),
    Mutation(
        "replay filter matches everything", "only messages that contain the text are sent",
        "crowd/delivery/replay_filter.py",
        "                    if not end.value:\n", "                    if False:\n",
        profile="replays", seeds=20,
    ),
    Mutation(
        "replay filter matches nothing", "messages that contain the text are sent",
        "crowd/delivery/replay_filter.py",
        "                    if not end.value:\n", "                    if True:\n",
        profile="replays", seeds=20,
    ),
    Mutation(
        "redefinition drops the replay filter",
        "a replay keeps its filter when its consumer is redefined", "crowd/config/replays.py",
        '"replay.of", _TEXT, ',
        '"replay.of", ',
        test="tests/unit/delivery/test_replay_filter.py::test_order_change_keeps_the_filter",
    ),
    Mutation(
        "a finished replay is never removed",
        "the leader removes a replay that has no messages or letters left",
        "crowd/replica/replay_expiry.py",
        "        if not replay.backlog and not _has_dead_letters(ledger, replay):\n",
        "        if False:\n",
        profile="replays", seeds=20,
    ),
)  # fmt: skip
