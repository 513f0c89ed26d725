"""Elections, replication and the commit rule of one node: PySyncObj, with guards around its hazards.

The library's encryption is unused (``transport/`` authenticates peers). Its module is stubbed out here so that it does
not import ``cryptography``, which would add 6 MB to each node.
"""

import sys
from types import ModuleType

_encryptor = ModuleType("pysyncobj.encryptor")
_encryptor.__dict__.update(HAS_CRYPTO=False, getEncryptor=None)
sys.modules.setdefault(_encryptor.__name__, _encryptor)
