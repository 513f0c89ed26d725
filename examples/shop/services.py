"""What the storefront and the tasks share: one client of Artemis, and a session that calls services by name."""

import os
from pathlib import Path

import requests

from artemis.client import ArtemisClient
from artemis.client.requests import ServiceAdapter

DATA = Path(os.environ["SHOP_DATA"])

# With cache_dir, a process that starts while the registry is down still finds the stock.
client = ArtemisClient.from_env(cache_dir=DATA / "cache")
client.follow("stock")  # now, so that the first request does not wait for the registry

http = requests.Session()
http.mount("http://stock/", ServiceAdapter(client))
