"""A stream's writer with the real reader, which knows less about expiries after a restart."""

from azimuth.cluster.changes.reader import NOW
from azimuth.cluster.changes.to_stream.position import stream_key
from azimuth.cluster.changes.to_stream.writer import Progress, Settings, StreamWriter
from azimuth.cluster.sim.model.replay import StandaloneEngine
from tests.changes.written_logs import WrittenLogs, texts


def test_writer_that_is_killed_inside_a_batch_continues_after_an_expiry_that_it_did_not_repeat():
    logs, call, readers = WrittenLogs(), StandaloneEngine().connect(), []

    def new_writer():
        return StreamWriter(
            Settings("s", "", append_entries_max=1),
            lambda change: texts([change])[0].encode(),
            lambda token: readers.append(logs.reader(token or NOW)),
        )

    def entries():
        return [fields[1] for _, fields in call([(b"XRANGE", stream_key("s").encode(), b"-", b"+")])[0]]

    def run(writer, count):
        for _ in range(100):
            if writer.is_due(1):
                dialogue, replies = writer.exchange(1), None
                while (commands := next(_sent(dialogue, replies), None)) is not None:
                    replies = call(commands)
            elif writer.wants_changes:
                writer.add(readers[-1].poll(), Progress(readers[-1].token().encode(), 0, 0))
            if len(entries()) == count:
                return

    writer = new_writer()
    run(writer, 1)
    logs.begin_move(1, 2)
    logs[2].write("UNLINK {b}")
    logs[1].write("UNLINK {b}")
    run(writer, 1)
    logs.finish_move(1, 2)
    logs[2].write("SET {b} 1", "SET {b} 2")
    run(writer, 2)
    run(new_writer(), 4)
    assert entries() == [b"UNLINK {b}", b"SET {b} 1", b"SET {b} 2"]


def _sent(dialogue, replies):
    try:
        yield dialogue.send(replies)
    except StopIteration:
        return
