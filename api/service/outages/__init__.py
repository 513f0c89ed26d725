"""The list of outages, and the findings about lost services. ``history/outages/`` records them."""
