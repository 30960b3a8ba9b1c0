"""Safeguards of backup, restore and recover. Without any of them the disaster simulation fails."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

SIMULATION = "tests/simulation/test_disasters.py::test_invariants_hold[20]"
FOLDER = "crowd/cli/backup_folder.py"
OFFLINE = "crowd/storage/repair/offline_node.py"
AUDIT = "crowd/storage/repair/audit.py"
FIRST_COMMANDS = "crowd/storage/repair/first_commands.py"
GUARD = "crowd/replica/split_guard.py"
GUARD_TESTS = "tests/unit/replica/test_split_guard.py"
WIPED_TWICE = (
    f"{GUARD_TESTS}::test_node_that_is_wiped_twice_does_not_give_a_second_cluster_its_majority"
)
CATCH_UP = (
    "tests/simulation/test_disasters.py::test_invariants_hold_when_only_a_catching_up_node_survives"
)

DISASTERS = (
    Mutation(
        "backup of any cluster", "a folder belongs to one lineage", FOLDER,
        "if not newest or {cluster_id, *restored_from} & set(newest):", "if True:", test=SIMULATION,
    ),
    Mutation(
        "backup without a quorum", "a current backup has every acknowledged write",
        "crowd/admin/api/backup.py", "                await wait_until_up_to_date(self.clock, self.engine)\n",
        "                pass\n", test=SIMULATION,
    ),
    Mutation(
        "backup never expires", "--keep deletes old chains", "crowd/cli/commands/backup.py",
        "            path.unlink()\n", "            pass\n", test=SIMULATION,
    ),
    Mutation(
        "backup prunes the newest chain", "the newest chain never expires", FOLDER,
        "if file.path not in protected:", "if True:", test=SIMULATION,
    ),
    Mutation(
        "restore uses the file's members", "the members come from the log", "crowd/cli/offline.py",
        "if members_from_config or not had_peers", "if True or not had_peers", test=SIMULATION,
    ),
    Mutation(
        "restore omits dead letters", "a backup carries the letters' bytes", "crowd/cli/commands/restore.py",
        "            node.store_dead_letters(letters)\n", "", test=SIMULATION,
    ),
    Mutation(
        "restore admits old data", "peers compare the cluster's identity", "crowd/raft/membership.py",
        "raise PeerRejectedError(FOREIGN_CLUSTER_ERROR)", "is_provisional = False", test=SIMULATION,
    ),
    Mutation(
        "restored node acknowledges at once", "it first looks for rivals", GUARD,
        "elif awaits_members and since_start_s < STARTUP_DISCOVERY_S:", "elif False:", test=SIMULATION,
    ),
    Mutation(
        "restored cluster grows beside another", "it admits nobody while a rival runs", GUARD,
        "    if rivals:", "    if False:", test=WIPED_TWICE,
    ),
    Mutation(
        "restored cluster admits at once", "a rival's handshake may arrive second", GUARD,
        "if since_first_handshake_s < DISCOVERY_S:", "if False:", test=WIPED_TWICE,
    ),
    Mutation(
        "restored half acknowledges", "half of the members are no majority", "crowd/raft/membership.py",
        "2 * len(learners) < len(initial)", "2 * len(learners) <= len(initial)",
        test=f"{GUARD_TESTS}::test_recovered_cluster_awaits_a_majority",
    ),
    Mutation(
        "restored leader trusts forwarded messages", "the leader checks for a split itself",
        "crowd/replica/engine.py", "if self.housekeeper.split_refusal is not None:", "if False:",
        test=f"{GUARD_TESTS}::test_leader_drops_a_message_from_a_member_without_the_guard",
    ),
    Mutation(
        "only voter ignores another cluster", "a lone voter yields to the nodes in its file", GUARD,
        "elif membership.is_only_voter and", "elif False and",
        test=f"{GUARD_TESTS}::test_single_nodes_that_list_each_other_reject_messages_while_the_others_run",
    ),
    Mutation(
        "single nodes never meet", "a lone member dials the nodes in its file",
        "crowd/replica/peer_dispatcher.py", "if probed := membership.peers_to_probe:", "if probed := {}:",
        test=f"{GUARD_TESTS}::test_single_nodes_that_list_each_other_reject_messages_while_the_others_run",
    ),
    Mutation(
        "recover keeps unconfirmed ids", "an uncommitted message gets a new id", OFFLINE,
        "        if state.uncommitted_message_count:\n", "        if False:\n", test=SIMULATION,
    ),
    Mutation(
        "recover renames all messages", "a committed message keeps its id", OFFLINE,
        "new_cluster, state.last_committed_position)", "new_cluster, 0)", test=SIMULATION,
    ),
    Mutation(
        "backup of a catching-up node", "a stored full backup has every pending message",
        "crowd/admin/api/backup.py", "            _require_pending_messages_in_log(engine)\n", "            pass\n",
        also=(("crowd/cli/commands/backup.py", "if not is_complete(audit, header):", "if False:"),), test=CATCH_UP,
    ),
    Mutation(
        "restore prefers an incomplete backup", "a complete chain wins over a longer one", FOLDER,
        "            if self.is_chain_complete(chain):\n", "            if True:\n", test=CATCH_UP,
    ),
    Mutation(
        "recover overlooks missing messages", "messages from before the snapshot are audited", AUDIT,
        "relocate_through = self._last_position_to_relocate(ledger)", "relocate_through = 0", test=CATCH_UP,
    ),
    Mutation(
        "recover overlooks missing payloads", "dead letters are audited", AUDIT,
        "lost_letters = blank_letters | missing_letters", "lost_letters = blank_letters", test=CATCH_UP,
    ),
    Mutation(
        "recover keeps later checkpoints", "the rest of a truncated log can be recovered",
        "crowd/storage/data_directory.py", "if index > journal.last_index:", "if False:",
        test="tests/unit/cli/test_incomplete_backups.py::test_recover_accepts_a_log_that_ends_before_its_checkpoint",
    ),
    Mutation(
        "recover leaves a relocation unfinished", "delivery reads the copies after a recovery",
        FIRST_COMMANDS, "        yield AllowCompaction(Index(base.index))\n", "", test=CATCH_UP,
    ),
    Mutation(
        "restore revives a void", "a restored void: discards nothing",
        "crowd/cli/offline.py", '(each.id, "pause")', '(each.id, "resume")',
        test="tests/unit/cli/test_restore.py::test_void_starts_paused",
    ),
)  # fmt: skip
