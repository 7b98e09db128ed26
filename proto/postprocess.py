"""Makes the imports between protoc's modules relative, and removes its unused experimental client class."""

import re
import sys
from pathlib import Path

for path in Path(sys.argv[1]).glob("*_pb2*.py*"):
    text = path.read_text().partition("\n\n # This class is part of an EXPERIMENTAL API.")[0]
    path.write_text(re.sub(r"^import (\w+_pb2) as", r"from . import \1 as", text, flags=re.M))
