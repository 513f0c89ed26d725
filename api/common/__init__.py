"""The types and rules that nodes and programs share. Nothing here needs a running node."""
