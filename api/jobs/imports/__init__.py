"""The importing side of links between regions: follows each exporter, and commits its changes to the local log."""
