"""``artemis-node`` whose state machine raises halfway through an entry that registers the instance ``poison``."""

import sys

from artemis.api.programs.cli.node import main
from artemis.catalog.part import Catalog

_put = Catalog.put


def faulty_put(catalog, key, *args):
    if key.instance_id == "poison":
        raise RuntimeError("a planted bug")
    return _put(catalog, key, *args)


if __name__ == "__main__":
    Catalog.put = faulty_put
    sys.exit(main())
