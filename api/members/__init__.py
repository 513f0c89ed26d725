"""``/api/members/change``: who belongs to the cluster, and who leads it."""
