"""The table of outages in the database of the history."""
