"""Gunicorn reads this file from its working directory."""

import os

from artemis.client.gunicorn import register

bind = f"{os.environ.get('HOST', '127.0.0.1')}:{os.environ['PORT']}"
workers = 2
when_ready = register("storefront", group_id=os.environ.get("SHOP_GROUP"))
