"""A script's error with a line break is one reply, also if the engine does not replace the line break."""

from contextlib import closing

import pytest

from tests.compat.servers import Connection
from tests.support.stock_engine import redis8_binary, valkey_binary

pytestmark = pytest.mark.e2e
LIBRARY = (
    b"#!lua name=lib\nredis.register_function{function_name='fail', flags={'no-writes'}, "
    b"callback=function(keys, args) error(args[1]) end}"
)
ARGUMENTS = (b"1", b"key", b"a\r\n+FORGED")
EVAL, FCALL = (b"EVAL_RO", b"error(ARGV[1])", *ARGUMENTS), (b"FCALL_RO", b"fail", *ARGUMENTS)
GET = (b"GET", b"key")


@pytest.mark.parametrize("plain", [False, True])
@pytest.mark.parametrize("find_binary", [valkey_binary, redis8_binary])
def test_script_error_with_a_line_break_does_not_answer_the_next_command(make_cluster, find_binary, plain):
    if find_binary() is None:
        pytest.skip("needs Redis 8")
    cluster = make_cluster(plain=plain, engine=find_binary())
    with closing(Connection(cluster.address(cluster.primary()))) as client:
        assert client.call([(b"FUNCTION", b"LOAD", LIBRARY), (b"SET", b"key", b"v")])[1] == b"+OK\r\n"
    cluster.assert_replicas_agree()
    for address in cluster.addresses:
        with closing(Connection(address)) as client:
            client.call([(b"READONLY",)])
            for script in (EVAL, EVAL, FCALL):  # the native path runs a script from its second call on
                error, value = client.call([script, GET])
                assert b"a  +FORGED" in error and value == b"$1\r\nv\r\n"
            *queued, outcome, value = client.call([(b"MULTI",), EVAL, (b"EXEC",), GET])
            assert queued == [b"+OK\r\n", b"+QUEUED\r\n"] and value == b"$1\r\nv\r\n"
            assert outcome.startswith(b"-INDOUBT ") or b"a  +FORGED" in outcome
