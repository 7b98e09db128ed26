"""The ids of an archive's owner that a node takes from gossip."""

from azimuth.cluster.archive.copy_ids import CopyIds


def test_words_that_cannot_be_ids_are_ignored():
    ids = CopyIds(lambda: None)
    ids.on_gossip("0001-002", b"7 x -1 " + b"9" * 5000 + b" %d" % 2**64)
    assert ids.known == [7, 2**64]
