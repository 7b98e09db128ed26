"""The mutations that no test finds and that can do no harm, each with the reason, which is model-labelled.

A mutation is harmless if it changes no reply, no stored data and no documented limit. Any other survivor is a
gap in the proof: close it with an input, a fault or an invariant that covers its whole class.
"""

_ADVANCES_SOON = "While a reply waits, every response of a follower and every tick calls `advance`."

# The key is the file, the function, the line and the changed line, as the command prints them.
HARMLESS: dict[tuple[str, str, str, str], str] = {
    (
        "cluster/forwarder/forwarding_lane.py",
        "_on_returned",
        "self._on_connection_lost()",
        "pass",
    ): "The primary closes the connection directly after this reply, and that makes the same call.",
    (
        "cluster/raft/leader/leadership.py",
        "is_responsive",
        "is_recent = self.lease.last_answer(peer)[1] + clock.stickiness_us >= clock.now_us",
        "is_recent = self.lease.last_answer(peer)[1] + clock.stickiness_us > clock.now_us",
    ): "A silent peer stops counting as responsive one microsecond earlier.",
    (
        "cluster/raft/recovery.py",
        "learn",
        "if since > self._since:",
        "if since >= self._since:",
    ): "Committed memberships with the same index are equal.",
    (
        "cluster/shard/gate.py",
        "reset",
        "self._uncommitted.reset(committed)",
        "pass",
    ): "A node records effects only as primary, and `advance` has reached this offset before its promotion.",
    (
        "cluster/shard/gate.py",
        "submit",
        "if offset <= self.committed:",
        "if offset < self.committed:",
    ): _ADVANCES_SOON,
    ("cluster/shard/gate.py", "submit", "self.advance(self.committed)", "pass"): _ADVANCES_SOON,
    (
        "cluster/slot_moves/manager.py",
        "on_committed",
        "self._catch_up()",
        "pass",
    ): "The next tick makes the same call, and the slots' commands wait until then.",
    (
        "cluster/shard/uncommitted.py",
        "on_committed",
        "if offset > self._read:",
        "if offset >= self._read:",
    ): "At that offset nothing is skipped, no command is half parsed, and all recorded keys are committed.",
    (
        "cluster/wal/format.py",
        "decode_header",
        "if header.kind != KIND_SEGMENT or len(header.payload) < SEGMENT_PAYLOAD.size:",
        "if header.kind != KIND_SEGMENT or len(header.payload) <= SEGMENT_PAYLOAD.size:",
    ): "A payload of exactly that size has an empty identity, which no log has.",
}
