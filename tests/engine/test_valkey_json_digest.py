"""The digest that an engine with valkey-json reports before it saves is that of the loaded file."""

import pytest

from azimuth.cluster.runtime.valkey.module_digest import combined, digest_commands
from tests.support.modules import VALKEY_JSON, needs_valkey_json
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = pytest.mark.process


def digest(engine, *, as_saved):
    _, of_modules, _ = (engine.call(*map(str.encode, words)) for words in digest_commands(as_saved=as_saved))
    return combined(engine.call(b"DEBUG", b"DIGEST").decode(), of_modules)


@needs_valkey_json
@pytest.mark.parametrize("expires", [False, True])
def test_float_that_is_loaded_as_an_integer_does_not_change_the_digest(expires):
    options = "--enable-debug-command", "yes", "--loadmodule", VALKEY_JSON
    with stock_engine(valkey_binary(), *options) as server, server.connect() as engine:
        engine.call(b"JSON.SET", b"k", b"$", b'{"price":0.5}')
        assert engine.call(b"JSON.NUMINCRBY", b"k", b"$.price", b"0.5") == b"[1]"
        if expires:
            engine.call(b"EXPIRE", b"k", b"1000")
        expiry = engine.call(b"PEXPIRETIME", b"k")
        before = digest(engine, as_saved=True)
        assert engine.call(b"DEBUG", b"RELOAD") == b"OK"
        assert digest(engine, as_saved=False) == before
        assert engine.call(b"PEXPIRETIME", b"k") == expiry
