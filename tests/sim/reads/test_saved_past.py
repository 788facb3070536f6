"""A restarted learner still finds a whole cut, also if its needs name parts that the cut does not hide."""

from shardraft.host.transactions.messages import decode_items
from shardraft.kv.commands import ANY_REVISION, KEEP
from shardraft.kv.transactions.steps import Apply
from shardraft.requests import Consistency
from tests.sim.reads.cut_script import CutScript
from tests.sim.reads.scripted_reads import put


def values_after_restart_without_voters(script):
    script.cluster.run(seconds=0.5)
    script.flush()
    script.cluster.crash(1, 2, 3)
    (learner,) = script.cluster.learners()
    script.cluster.crash(learner)
    script.cluster.restart(learner)
    return script.values(Consistency.STALE, seconds=3)


def test_the_written_part_of_a_held_transaction_has_changed_no_key():
    script = CutScript(learners=(1,))
    keys = script.fill(3)
    script.write_half((KEEP, keys[0], b"", ANY_REVISION), put(keys[1], b"new"))
    assert values_after_restart_without_voters(script) == dict.fromkeys(keys, b"old")


def test_a_finished_transaction_has_held_a_shard_after_one_that_is_still_held_there():
    def passes(message, send):
        applies = [item for item in decode_items(message.payload) if isinstance(item, Apply)]
        return not any(b"hidden" in each.batch.values for each in applies)

    script = CutScript(learners=(1,))
    keys = script.fill(6)
    script.cluster.world.step_filters.append(passes)
    script.write_half(put(keys[1], b"hidden"), put(keys[2], b"hidden"))
    script.writer.core.write_atomic([put(keys[0], b"new"), put(keys[5], b"new")], script.writer.clock.now_us() + 10**7)
    script.writer.pump()
    script.cluster.run(seconds=0.5)
    script.flush()
    script.plain(put(keys[3], b"new"))
    expected = dict.fromkeys(keys, b"old") | dict.fromkeys([keys[0], keys[3], keys[5]], b"new")
    assert values_after_restart_without_voters(script) == expected
