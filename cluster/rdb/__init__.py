"""Reads the RDB format of Redis 2 to 8 and of Valkey, and converts it for our engine. This package is pure.

    encoding.py   lengths, strings, LZF and the checksum
    packed.py     listpacks, ziplists, zipmaps and intsets
    buffer.py     the input of a parser that is fed with chunks
    values.py     the layout of each value type, and the conversion of types that the engine does not read
    parser.py     a whole file as events; keys come as records in the engine's format
    commands.py   a whole file as commands that re-create its keys
    large_values.py  the commands for a value that is too large for one RESTORE
    exact_copy.py  commands that also keep the state of streams, for a file that can be read twice
    payload.py    the payloads of DUMP and RESTORE
    engine_format.py  the probe that finds out which format an engine reads
    file_conversion.py  a whole file with its listpacks in another form, and otherwise unchanged
    file_parts.py  a whole file as several small ones
    bloom.py      the Bloom filters that are refused
    module_data.py  the records that modules keep outside of keys

Redis and Valkey share the format up to version 11. After that Redis counts on from 12 and Valkey from 80, and
the same type number has different meanings. "The engine's format" is Valkey's version 80.
"""

HOLDS_SHARED_STATE = False  # in all modules of this package
