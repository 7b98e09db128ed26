"""An assistant's long-term memory: it stores what users say, and recalls what is closest to a question.

    python app.py            # REDIS_URL says where Azimuth is; it needs the JSON and search modules

Each memory is a JSON document with a vector. Its key comes from the message's id, so storing it twice does no
harm, and a write whose outcome is unknown is simply retried.
"""

import os
import re
import zlib

from redis.backoff import ConstantBackoff
from redis.cluster import RedisCluster
from redis.retry import Retry
from redisvl.index import SearchIndex
from redisvl.query import CountQuery, VectorQuery
from redisvl.query.filter import Tag

DIMENSIONS = 128
VECTOR = {"dims": DIMENSIONS, "algorithm": "flat", "distance_metric": "cosine", "datatype": "float32"}
SCHEMA = {
    "index": {"name": "memories", "prefix": "memory", "storage_type": "json"},
    "fields": [
        {"name": "user", "type": "tag"},
        {"name": "text", "type": "text"},
        {"name": "embedding", "type": "vector", "attrs": VECTOR},
    ],
}
db = RedisCluster.from_url(
    os.environ.get("REDIS_URL", "redis://127.0.0.1:7001"),
    retry=Retry(ConstantBackoff(0.05), 40),  # every command here may be sent twice
    topology_refresh_min_interval=0.02,
)
index = SearchIndex.from_dict(SCHEMA, redis_client=db)
index.create()  # does nothing if the index exists


def embed(text: str) -> list[float]:
    """Return a vector that counts the hashed words of `text`. A real assistant calls a model here."""
    vector = [0.0] * DIMENSIONS
    for word in re.findall(r"\w+", text.lower()):
        for salt in (1, 2, 3):  # several positions, so that two words rarely share all of them
            vector[zlib.crc32(f"{word}{salt * word}".encode()) % DIMENSIONS] += 1.0
    return vector


def remember(user: str, message_id: str, text: str) -> None:
    document = {"user": user, "text": text, "embedding": embed(text)}
    index.load([document], keys=[index.key(f"{user}:{message_id}")])


def recall(user: str, question: str, count: int = 3) -> list[str]:
    """Return the user's `count` memories that are closest to `question`, the closest first."""
    query = VectorQuery(
        embed(question), "embedding", ["text"], filter_expression=Tag("user") == user, num_results=count
    )
    return [hit["text"] for hit in index.query(query)]


def count_memories(user: str) -> int:
    return index.query(CountQuery(Tag("user") == user))


if __name__ == "__main__":
    facts = ("My dog is called Pixel", "I am allergic to peanuts", "I fly to Lisbon in May")
    for number, fact in enumerate(facts):
        remember("ada", str(number), fact)
    print(recall("ada", "What is my dog called?", count=1))
